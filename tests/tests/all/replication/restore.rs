//! A failover or a test: which recovery point it takes, and what it does to the files that are in the way.

use super::set::Set;
use super::sites::{A, B, BLOCK, FAILED, KIB, NEEDS_DECISION, Sites, expect_exit, names_in, setup, string, text};
use anyhow::ensure;
use luna_tests::Result;
use serde_json::Value;
use std::{
    fs::{self, File, Permissions},
    os::unix::fs::{PermissionsExt, symlink},
    time::Duration,
};

const IMAGES: [(&str, usize); 2] = [("db.raw", 64 * KIB), ("web.raw", 16 * KIB)];

fn actions(report: &Value) -> Vec<&str> {
    report["images"].as_array().into_iter().flatten().filter_map(|image| image["action"].as_str()).collect()
}

fn an_earlier_recovery_point_is_tested_and_then_restored(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "earlier", &IMAGES)?;
    fs::set_permissions(set.image(A, "db.raw"), Permissions::from_mode(0o4640))?;
    for _ in 0..3 {
        set.age(B, Duration::from_hours(1))?;
        set.write(A, "db.raw", 0, BLOCK)?;
        set.send(A)?;
    }
    let points = set.list(B)?;
    for (index, (at, point)) in [(&points[0].name, &points[0]), (&points[1].time, &points[1])].into_iter().enumerate() {
        let copies = set.path(B, &format!("test{index}"));
        set.try_replica("test", B, &["--at", at, "--into", &text(&copies)])?.ok("luna replica test")?;
        ensure!(fs::read(copies.join("db.raw"))? == *set.points[&point.name]["db.raw"], "--at {at} has not restored {point:?}");
        fs::write(copies.join("db.raw"), "a test writes to its copy")?;
    }
    expect_exit(&set.try_restore(B, &["--at", "2001-01-01T00:00:00Z"])?, FAILED, "recovery point")?;
    ensure!(!set.image_dir(B).exists(), "a test or a failed restore has created the images");
    set.send(A)?;

    let report = set.restore(B, &["--at", &points[1].name])?;
    ensure!(report["recovery_point"] == points[1].name && actions(&report) == ["created", "created"], "{report}");
    let mode = fs::metadata(set.image(B, "db.raw"))?.permissions().mode() & 0o7777;
    ensure!(mode == 0o640, "the restored image has the mode {mode:o}");
    set.send(B)?;
    Ok(())
}

fn existing_images_are_replaced_only_on_request_and_when_unused(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "replace", &IMAGES)?;
    let point = set.send(A)?.point;
    set.restore(B, &[])?;
    let again = set.restore(B, &[])?;
    ensure!(actions(&again) == ["unchanged", "unchanged"], "{again}");

    for attempt in 0..2 {
        set.write(B, "db.raw", 0, BLOCK)?;
        set.write(B, "web.raw", 0, BLOCK)?;
        let changed = set.images[B].clone();
        expect_exit(&set.try_restore(B, &[])?, FAILED, "--replace")?;
        let guest = File::options().write(true).open(sites.clusters[B].path(1, "vms/replace/web.raw"))?;
        expect_exit(&set.try_restore(B, &["--replace"])?, FAILED, "in use")?;
        set.verify_images(B)?;
        drop(guest);

        // The second attempt finds the name IMAGE@before-POINT taken by other content.
        let report = set.restore(B, &["--replace"])?;
        let kept = string(&report["images"][0]["kept_as"])?;
        ensure!(actions(&report) == ["replaced", "replaced"] && kept.contains(&format!("db.raw@before-{point}")), "{report}");
        ensure!(fs::read(&kept)? == *changed["db.raw"], "attempt {attempt} has not kept the replaced content in {kept}");
    }
    ensure!(names_in(&set.image_dir(B))?.len() == 6, "{:?}", names_in(&set.image_dir(B))?);
    set.send(B)?;
    Ok(())
}

fn a_symbolic_link_in_the_way_is_not_followed(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "link", &IMAGES)?;
    set.send(A)?;
    let elsewhere = set.path(B, "elsewhere");
    let bystander = elsewhere.join("web.raw");
    fs::create_dir(&elsewhere)?;
    fs::write(&bystander, "another VM")?;
    for (link, target, reason) in
        [(set.image_dir(B), &elsewhere, "symbolic link"), (set.image(B, "web.raw"), &bystander, "not a regular file")]
    {
        fs::create_dir_all(link.with_file_name(""))?;
        symlink(target, &link)?;
        expect_exit(&set.try_restore(B, &["--replace"])?, FAILED, reason)?;
        ensure!(names_in(&elsewhere)? == ["web.raw"] && fs::read(&bystander)? == b"another VM", "{} was followed", link.display());
        fs::remove_file(link)?;
    }
    // A refused restore has not made its site the primary one.
    set.send(A)?;
    set.restore(B, &[])?;
    Ok(())
}

fn a_doubtful_restore_needs_force(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "force", &IMAGES)?;
    set.send(A)?;
    set.create(A, "late.raw", BLOCK)?;
    set.send(A)?;
    fs::create_dir_all(set.image_dir(B))?;
    set.create(B, "late.raw", BLOCK)?;
    expect_exit(&set.try_restore(B, &["--replace"])?, NEEDS_DECISION, "has not belonged to this set")?;
    set.verify_images(B)?;
    set.restore(B, &["--replace", "--force"])?;

    // The old site learns of its successor, and restores nevertheless. Then neither site may win without a claim.
    expect_exit(&set.try_send(A, &[])?, NEEDS_DECISION, "stale")?;
    set.restore(A, &["--replace", "--force"])?;
    for site in [A, B] {
        expect_exit(&set.try_send(site, &[])?, NEEDS_DECISION, "both sites")?;
    }
    set.send_with(B, &["--claim"]).map(drop)
}

#[test]
fn a_restore_loses_no_content() -> Result {
    let sites = Sites::with("restore", [setup(1), setup(2)])?;
    sites.run(existing_images_are_replaced_only_on_request_and_when_unused)?;
    sites.finish()
}

#[test]
fn a_restore_chooses_its_recovery_point_and_paths_safely() -> Result {
    let sites = Sites::new("restore", 1)?;
    sites.run(a_doubtful_restore_needs_force)?;
    sites.run(an_earlier_recovery_point_is_tested_and_then_restored)?;
    sites.run(a_symbolic_link_in_the_way_is_not_followed)?;
    sites.finish()
}
