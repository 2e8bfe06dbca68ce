//! An unreadable block that holds nothing unique stops no mount, restart, recovery or repair.

use crate::restart::kit::restart;
use crate::several_luns;
use anyhow::{Context, ensure};
use luna_format::map::{LABEL_BLOCK, LABEL_COPY_BLOCK};
use luna_format::superblock::{self, Superblock};
use luna_format::{BLOCK_U64, Block};
use luna_lun::OpenOptions;
use luna_tests::{Cluster, Kind, Result, Setup, wait_until};
use rustix::process::Signal;
use std::fs::{self, File};
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(1);

fn start(name: &str, hosts: usize) -> Result<(Cluster, Superblock)> {
    let cluster = Cluster::with(name, Setup { hosts, slots: 4, bytes: 1 << 30, kind: Kind::LunaVolatile, ..Setup::default() })?;
    let (.., sb) = superblock::read(&read(&cluster, 0)?, 0)?;
    Ok((cluster, sb))
}

fn read(cluster: &Cluster, address: u64) -> Result<Block> {
    read_from(&cluster.lun(), address)
}

fn read_from(lun: &str, address: u64) -> Result<Block> {
    let lun = luna_lun::open(&lun.parse()?, &OpenOptions { read_only: true, connections: 1, ..OpenOptions::default() })?;
    let mut block = Block::zeroed();
    lun.disk.read_at(&mut block.0, address * BLOCK_U64)?;
    Ok(block)
}

fn damage(cluster: &Cluster, blocks: &[u64]) -> Result {
    blocks.iter().try_for_each(|block| cluster.server.as_ref().context("no server")?.damage(*block))
}

fn await_repair(cluster: &Cluster, blocks: &[u64]) -> Result {
    for block in blocks {
        wait_until(&format!("block {block} is rewritten"), LIMIT, || read(cluster, *block).is_ok())?;
    }
    Ok(())
}

fn await_event(cluster: &Cluster, text: &str) -> Result {
    wait_until(text, LIMIT, || cluster.luna(&["events", &cluster.lun()]).is_ok_and(|events| events.out.contains(text)))?;
    Ok(())
}

fn write(cluster: &Cluster, host: usize, name: &str) -> Result {
    fs::write(cluster.path(host, name), name)?;
    Ok(File::open(cluster.path(host, name))?.sync_all()?)
}

/// One block of each structure. Together, the three rounds cover every copy. Slot 3 is free.
fn redundant_blocks(sb: &Superblock, round: usize) -> Vec<u64> {
    let label = [LABEL_BLOCK, LABEL_COPY_BLOCK][round % 2];
    let slot = [3, 0, 1][round];
    let mut blocks = vec![sb.copies()[round], label, sb.beat_start + slot, sb.px_start + 3, sb.mail_start + slot * sb.mail_blocks + 1];
    blocks.extend([sb.log_start + 1, sb.log_start + 700, sb.journal_region(3).0]);
    blocks
}

fn repair(cluster: &Cluster) -> Result {
    cluster.umount_all()?;
    let output = cluster.luna(&["fsck", "-y", &cluster.lun()])?;
    ensure!(output.code <= 1, "fsck has exited with {}: {}{}", output.code, output.out, output.err);
    Ok(())
}

#[test]
fn running_hosts_rewrite_and_report_them() -> Result {
    let (cluster, sb) = start("bad-idle", 2)?;
    for ahead in [0, 1, 4] {
        let block = sb.log_start + cluster.ask_status(0)?.epoch + ahead;
        damage(&cluster, &[block])?;
        await_repair(&cluster, &[block])?;
    }
    await_event(&cluster, "(membership log)")?;
    // Idle hosts notice the last one, and then look for more.
    let blocks = [0, sb.copy_block, LABEL_BLOCK, sb.log_start + 700, sb.px_start, sb.beat_start + 1, sb.beat_start + 3];
    damage(&cluster, &blocks)?;
    await_repair(&cluster, &blocks)?;
    await_event(&cluster, "has rewritten the unreadable block 0 (superblock)")?;
    (0..2).try_for_each(|host| write(&cluster, host, "file"))?;
    cluster.finish()
}

#[test]
fn hosts_mount() -> Result {
    let (cluster, sb) = start("bad-mount", 2)?;
    for round in 0..3 {
        cluster.umount_all()?;
        let newest = (sb.log_start + 2..).take_while(|at| read(&cluster, *at).is_ok_and(|block| !block.is_zero())).last();
        // The register of host 1, which has left last, is the only other copy of the newest record.
        let own = [newest.context("no record")? + round as u64, sb.journal_region(0).0, sb.px_start];
        damage(&cluster, &[redundant_blocks(&sb, round), own.into()].concat())?;
        for host in 0..2 {
            cluster.mount(host)?;
            write(&cluster, host, "file")?;
        }
        await_repair(&cluster, &[own, sb.copies()].concat())?;
    }
    repair(&cluster)?;
    cluster.finish()
}

#[test]
fn a_daemon_restarts() -> Result {
    let (cluster, sb) = start("bad-restart", 2)?;
    for round in 0..3 {
        damage(&cluster, &[redundant_blocks(&sb, round), vec![sb.journal_region(0).0, sb.px_start]].concat())?;
        restart(&cluster, 0)?;
        write(&cluster, 0, "file")?;
        await_repair(&cluster, &sb.copies())?;
    }
    repair(&cluster)?;
    cluster.finish()
}

#[test]
fn a_failed_host_is_recovered() -> Result {
    let (mut cluster, sb) = start("bad-recovery", 2)?;
    for round in 0..3 {
        let name = format!("file{round}");
        write(&cluster, 1, &name)?;
        cluster.signal(1, Signal::STOP)?;
        let unused = vec![sb.journal_region(1).0 + 200, sb.log_start + cluster.ask_status(0)?.epoch + 1];
        damage(&cluster, &[redundant_blocks(&sb, round), unused].concat())?;
        cluster.kill(1)?;
        wait_until("the host is recovered", LIMIT, || cluster.members(0) == Some(1))?;
        ensure!(fs::read_to_string(cluster.path(0, &name))? == name);
        cluster.mount(1)?;
        await_repair(&cluster, &sb.copies())?;
    }
    repair(&cluster)?;
    cluster.finish()
}

#[test]
fn a_mount_recovers_the_only_host_without_its_heartbeat() -> Result {
    let (mut cluster, sb) = start("bad-alone", 1)?;
    write(&cluster, 0, "file")?;
    cluster.kill(0)?;
    damage(&cluster, &[sb.beat_start])?;
    cluster.mount(0)?;
    ensure!(fs::read_to_string(cluster.path(0, "file"))? == "file");
    await_repair(&cluster, &[sb.beat_start])?;
    cluster.finish()
}

#[test]
fn a_second_lun_is_repaired_too() -> Result {
    let (cluster, sb) = start("bad-second", 2)?;
    let second = several_luns::lun(&cluster, "second", 1 << 30, Kind::LunaVolatile, "")?;
    several_luns::volume(&cluster, 0, "add", &[&second.lun])?;
    restart(&cluster, 0)?;
    ensure!(!fs::read_to_string(cluster.dir.join("host-a.log"))?.contains("searching for the LUNs"));
    cluster.umount(1)?;
    for is_restart in [true, false] {
        let blocks = [0, LABEL_BLOCK, sb.beat_start + 1];
        blocks.iter().try_for_each(|block| second.damage(*block))?;
        if is_restart { restart(&cluster, 0).map(drop) } else { cluster.mount(1) }?;
        wait_until("all are rewritten", LIMIT, || blocks.iter().all(|block| read_from(&second.lun, *block).is_ok()))?;
    }
    cluster.finish()
}

#[test]
fn fsck_rewrites_them() -> Result {
    let (cluster, sb) = start("bad-fsck", 1)?;
    cluster.umount_all()?;
    for round in 0..3 {
        let blocks = [redundant_blocks(&sb, round), vec![superblock::REPAIR_HOLDER_BLOCK]].concat();
        damage(&cluster, &blocks)?;
        let check = cluster.luna(&["fsck", "-n", &cluster.lun()])?;
        ensure!(check.code == 4 && !check.out.contains("B09"), "{}{}", check.out, check.err);
        repair(&cluster)?;
        blocks.iter().try_for_each(|block| read(&cluster, *block).map(drop))?;
    }
    cluster.finish()
}

#[test]
fn fsck_does_not_undo_an_unreadable_record() -> Result {
    let (cluster, sb) = start("bad-record", 1)?;
    let leave = cluster.ask_status(0)?.epoch + 1;
    cluster.umount_all()?;
    damage(&cluster, &[sb.log_start + leave - 1, sb.log_start + leave])?;
    let output = cluster.luna(&["fsck", "-y", &cluster.lun()])?;
    ensure!(output.code > 1 && read(&cluster, sb.log_start + leave).is_err(), "{}{}", output.out, output.err);
    cluster.discard();
    Ok(())
}

/// The journal header of a failed host has no copy.
#[test]
fn a_recovery_that_keeps_failing_says_why() -> Result {
    let (mut cluster, sb) = start("bad-replay", 2)?;
    let address = sb.journal_region(1).0;
    cluster.signal(1, Signal::STOP)?;
    let header = read(&cluster, address)?;
    damage(&cluster, &[address])?;
    cluster.kill(1)?;
    let is_cause = |problem: &serde_json::Value| problem["kind"] == "replay-failing" && problem["why"].to_string().contains("the header");
    wait_until("the status has the cause", LIMIT, || cluster.status(0).is_ok_and(|status| is_cause(&status["problems"][0])))?;
    let lun = luna_lun::open(&cluster.lun().parse()?, &OpenOptions::default())?;
    lun.disk.write_at(&header.0, address * BLOCK_U64, luna_lun::Durability::Fua)?;
    drop(lun);
    wait_until("the host is recovered", LIMIT, || cluster.members(0) == Some(1))?;
    cluster.finish()
}
