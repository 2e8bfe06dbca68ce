//! Only the primary site sends, and only to its own set: failover, failback, a site that returns, two senders and wrong targets.

use super::link::{DATA, send_through};
use super::set::Set;
use super::sites::{A, B, BLOCK, FAILED, KIB, MAX_OVERHEAD_BYTES, MIB, NEEDS_DECISION};
use super::sites::{Sites, expect_exit, last_json, luna, names_in, other, receiver, setup, string, text};
use anyhow::ensure;
use luna_tests::{Output, Result, tool};
use std::{fs, path::Path};

/// Checks that a site may not send, and that its attempt changes no recovery point on the other site.
fn expect_refusal(set: &mut Set, from: usize, reason: &str) -> Result {
    let target = other(from);
    let before = set.list(target)?;
    expect_exit(&set.try_send(from, &[])?, NEEDS_DECISION, reason)?;
    ensure!(set.list(target)? == before, "a refused sender has changed {before:?}");
    Ok(())
}

fn the_old_site_is_refused_and_the_failback_sends_only_changes(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "failback", &[("db.raw", 4 * MIB), ("web.raw", MIB)])?;
    set.send(A)?;
    // A restore on the wrong site must not turn the failover into a tie.
    expect_exit(&set.try_restore(A, &[])?, NEEDS_DECISION, "taken at this site")?;
    set.write(A, "db.raw", 0, 64 * KIB)?;
    set.restore(B, &[])?;
    set.write(B, "db.raw", MIB, 128 * KIB)?;

    expect_refusal(&mut set, A, "stale")?;
    expect_exit(&set.try_restore(A, &["--replace"])?, NEEDS_DECISION, "--force")?;
    set.verify_images(A)?;

    let reverse = set.send(B)?;
    ensure!(reverse.sent_bytes < 128 * KIB + MAX_OVERHEAD_BYTES, "128 KiB have changed: {reverse:?}");
    expect_refusal(&mut set, A, "stale")?;
    set.restore(A, &["--replace"])?;
    ensure!(set.images[A] == set.images[B], "the failback has restored older content");
    set.write(A, "web.raw", 0, BLOCK)?;
    let forward = set.send(A)?;
    ensure!(forward.sent_bytes < BLOCK + MAX_OVERHEAD_BYTES, "one block has changed: {forward:?}");
    expect_refusal(&mut set, B, "stale")?;
    Ok(())
}

fn a_claim_decides_after_both_sites_were_restored(sites: &Sites) -> Result {
    for (name, winner, loser) in [("first", A, B), ("second", B, A)] {
        let mut set = Set::new(sites, name, &[("vm.raw", 64 * KIB)])?;
        set.send(A)?;
        set.restore(B, &[])?;
        // Repeating a restore must not outbid the other site.
        for _ in 0..3 {
            set.write(A, "vm.raw", 0, BLOCK)?;
            set.restore(A, &["--replace", "--force"])?;
        }
        for site in [A, B] {
            set.write(site, "vm.raw", 0, BLOCK)?;
            expect_refusal(&mut set, site, "--claim")?;
        }
        set.send_with(winner, &["--claim"])?;
        expect_refusal(&mut set, loser, "stale")?;
        set.verify_images(loser)?;
        set.send(winner)?;
    }
    Ok(())
}

fn a_restore_during_a_transfer_does_not_wait_and_stops_the_sender(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "overtaken", &[("vm.raw", 2 * MIB)])?;
    let restored = set.send(A)?.point;
    set.write(A, "vm.raw", 0, 2 * MIB)?;
    let transfer = send_through(&set, A, &[], |frame| {
        if frame.kind == DATA && frame.carries(MIB + MIB / 2) {
            set.try_restore(B, &[])?.ok("luna replica failover")?;
        }
        Ok(None)
    })?;
    expect_exit(&transfer.sender, NEEDS_DECISION, "stale")?;
    set.verify(A)?;
    ensure!(set.newest(B)? == restored, "the old site has delivered a recovery point after the failover");
    set.images[B] = set.points[&restored].clone();
    set.send(B)?;
    Ok(())
}

fn senders_on_two_hosts_take_turns(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "senders", &[("vm.raw", MIB)])?;
    let mut commands = Vec::new();
    for hosts in [[0, 0], [1, 1], [0, 1], [1, 0]] {
        set.hosts = hosts;
        commands.push(set.send_args(A, &receiver(""), &[]));
    }
    std::thread::scope(|scope| {
        let senders: Vec<_> = commands.iter().map(|args| scope.spawn(|| luna(args)?.ok("a concurrent luna send"))).collect();
        senders.into_iter().try_for_each(|sender| sender.join().expect("the thread does not panic").map(drop))
    })?;
    set.verify(A)?;
    set.send(A)?;
    Ok(())
}

fn send_to(set: &Set, target: &Path, options: &[&str]) -> Result<Output> {
    let args = ["send", &text(set.image_dir(A)), "--dir", &text(set.replica_dir(A)), "--via", &receiver(""), "--to", &text(target)];
    luna(&[&args, options].concat())
}

fn a_wrong_target_or_wrong_images_are_refused(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "misdirected", &[("vm.raw", 64 * KIB)])?;
    let mut neighbor = Set::new(sites, "neighbor", &[("vm.raw", 32 * KIB)])?;
    set.send(A)?;
    neighbor.send(A)?;
    let before = names_in(&neighbor.replica_dir(B))?;
    let unmounted = sites.scratch().join("unmounted");
    for options in [&[][..], &["--claim"]] {
        expect_exit(&send_to(&set, &neighbor.replica_dir(B), options)?, NEEDS_DECISION, "set")?;
        expect_exit(&send_to(&set, &sites.clusters[A].path(1, "elsewhere"), options)?, NEEDS_DECISION, "volume")?;
        expect_exit(&send_to(&set, &unmounted.join("vm"), options)?, FAILED, "Luna")?;
    }
    ensure!(names_in(&neighbor.replica_dir(B))? == before, "the other set has changed");
    ensure!(!unmounted.exists(), "the receiver has created a directory outside of a Luna volume");
    neighbor.send(A)?;
    set.send(A)?;

    set.remove(A, "vm.raw")?;
    set.create(A, "other.raw", BLOCK)?;
    expect_refusal(&mut set, A, "--claim")?;
    set.send_with(A, &["--claim"])?;
    Ok(())
}

/// Copies the LUN file of site A, or copies over it, while the volume is unmounted.
fn copy_lun(sites: &mut Sites, from: &Path, to: &Path) -> Result {
    let cluster = &mut sites.clusters[A];
    cluster.umount_all()?;
    cluster.server = None;
    tool("cp", &["--sparse=always", &text(from), &text(to)])?;
    cluster.start_server()?;
    cluster.mount(0)
}

#[test]
fn a_source_volume_that_was_reverted_is_refused() -> Result {
    let mut sites = Sites::new("reverted", 1)?;
    let lun = sites.clusters[A].lun_file();
    let backup = sites.scratch().join("backup.img");
    let mut set = Set::new(&sites, "vm", &[("vm.raw", 64 * KIB)])?;
    set.send(A)?;
    let image = set.image(A, "vm.raw");
    let send = set.send_args(A, &receiver(""), &[]);
    let list = set.replica_args("list", B, &[]);
    copy_lun(&mut sites, &lun, &backup)?;
    fs::write(&image, "newer content")?;
    let newer = string(&last_json(&luna(&send)?.ok("luna send")?)?["recovery_point"])?;
    copy_lun(&mut sites, &backup, &lun)?;

    // Repeated attempts must not raise the sequence number until it passes the target's.
    for _ in 0..3 {
        expect_exit(&luna(&send)?, NEEDS_DECISION, "--claim")?;
    }
    let listing: serde_json::Value = serde_json::from_str(&luna(&list)?.out)?;
    ensure!(
        listing["recovery_points"].as_array().and_then(|points| points.last()).is_some_and(|point| point["name"] == newer),
        "{listing}"
    );
    let claimed = last_json(&luna(&[send, vec!["--claim".to_owned()]].concat())?.ok("luna send --claim")?)?;
    let replica = sites.clusters[B].path(0, format!("replica/vm/vm.raw@{}", string(&claimed["recovery_point"])?));
    ensure!(fs::read(replica)? == fs::read(image)?, "the claimed recovery point differs from the image");
    sites.finish()
}

#[test]
fn only_the_primary_site_sends() -> Result {
    let sites = Sites::with("primary", [setup(2), setup(1)])?;
    sites.run(the_old_site_is_refused_and_the_failback_sends_only_changes)?;
    sites.run(a_claim_decides_after_both_sites_were_restored)?;
    sites.run(a_wrong_target_or_wrong_images_are_refused)?;
    sites.finish()
}

#[test]
fn concurrent_commands_do_not_conflict() -> Result {
    let sites = Sites::new("primary", 2)?;
    sites.run(a_restore_during_a_transfer_does_not_wait_and_stops_the_sender)?;
    sites.run(senders_on_two_hosts_take_turns)?;
    sites.finish()
}
