//! Mistakes that would leave a VM unprotected, or let stale data win, without anybody noticing.

use super::set::Set;
use super::sites::{A, B, BLOCK, FAILED, NEEDS_DECISION, PATIENCE, Sites, expect_exit, luna, receiver, text};
use anyhow::ensure;
use luna_tests::{Result, tool, wait_until};
use std::fs::{self, File};

fn a_claim_that_the_other_site_has_not_heard_has_no_effect(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "unheard", &[("vm.raw", BLOCK)])?;
    set.send(A)?;
    set.restore(B, &[])?;
    // Site A does not know of the failover yet. The link carries the refusal, but not the claim that follows it.
    let once = format!("mkdir '{}' && exec {}", sites.scratch().join("once").display(), receiver(""));
    expect_exit(&luna(&set.send_args(A, &once, &["--claim"]))?, FAILED, "connection")?;
    expect_exit(&set.try_restore(A, &["--replace"])?, NEEDS_DECISION, "taken at this site")?;
    set.send(B)?;
    expect_exit(&luna(&set.send_args(A, "false", &["--claim"]))?, FAILED, "connection")?;
    expect_exit(&set.try_send(A, &[])?, NEEDS_DECISION, "stale")?;
    set.send(B).map(drop)
}

fn one_vm_cannot_take_the_directory_of_another(sites: &Sites) -> Result {
    let mut first = Set::new(sites, "first", &[("disk.raw", BLOCK)])?;
    let second = Set::new(sites, "second", &[("disk.raw", BLOCK)])?;
    first.send(A)?;
    let send = |dir, to, options: &[&str]| {
        luna(&[&["send", &text(second.image_dir(A)), "--dir", &text(dir), "--to", &text(to), "--via", &receiver("")], options].concat())
    };
    expect_exit(&send(first.replica_dir(A), first.replica_dir(B), &[])?, NEEDS_DECISION, "other images")?;
    expect_exit(&send(second.replica_dir(A), second.path(B, "replica"), &[])?, NEEDS_DECISION, "other VMs")?;
    expect_exit(&send(second.path(A, "replica"), second.replica_dir(B), &[])?, NEEDS_DECISION, "other VMs")
}

fn what_the_other_site_would_lack_is_named(sites: &Sites) -> Result {
    let set = Set::new(sites, "lacking", &[("vm.raw", BLOCK)])?;
    fs::write(set.image(A, "db@prod.raw"), "an image")?;
    luna(&["snapshot", &text(set.image(A, "vm.raw")), "--name", "monday"])?.ok("luna snapshot")?;
    tool("qemu-img", &["create", "-u", "-f", "qcow2", "-F", "raw", "-b", "../base.raw", &text(set.image(A, "overlay.qcow2")), "1M"])?;
    let incomplete = luna(&set.send_args(A, &receiver(""), &[]))?;
    expect_exit(&incomplete, FAILED, "lacks files that the VM needs")?;
    let warnings = incomplete.err;
    ensure!(
        warnings.contains("db@prod.raw has") && warnings.contains("overlay.qcow2 needs") && warnings.lines().count() == 4,
        "{warnings}"
    );

    let subset = ["send", &text(set.image(A, "vm.raw")), "--dir", &text(set.replica_dir(A)), "--to", &text(set.replica_dir(B))];
    luna(&[&subset[..], &["--via", &receiver("")]].concat())?.ok("luna send")?;
    let restored = set.try_restore(B, &[])?.ok("luna replica failover")?;
    ensure!(restored.err.contains("overlay.qcow2 is in the previous recovery point"), "{restored:?}");
    Ok(())
}

fn working_copies_are_not_taken_for_deleted_images(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "undelete", &[("vm.raw", BLOCK)])?;
    let mount = text(set.path(B, ""));
    set.resize(A, "vm.raw", 16 << 20)?;
    luna(&["tune", &mount, "undelete=1h"])?.ok("luna tune")?;
    let retained = || Ok::<_, anyhow::Error>(luna(&["undelete", &mount])?.ok("luna undelete")?.out);
    wait_until("undelete takes effect", PATIENCE, || {
        let probe = set.path(B, "probe.raw");
        let is_deleted = File::create(&probe).and_then(|file| file.set_len(16 << 20)).and_then(|()| fs::remove_file(&probe)).is_ok();
        is_deleted && retained().is_ok_and(|list| list.contains("probe.raw"))
    })?;
    set.send(A)?;
    ensure!(!retained()?.contains("vm.raw"), "{}", retained()?);
    Ok(())
}

#[test]
fn mistakes_are_refused_or_reported() -> Result {
    let sites = Sites::new("mistakes", 1)?;
    sites.run(a_claim_that_the_other_site_has_not_heard_has_no_effect)?;
    sites.run(one_vm_cannot_take_the_directory_of_another)?;
    sites.run(what_the_other_site_would_lack_is_named)?;
    sites.run(working_copies_are_not_taken_for_deleted_images)?;
    sites.finish()
}
