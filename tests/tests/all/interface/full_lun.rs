//! The exit statuses of `luna umount` while data waits for space on a thin-provisioned LUN that is full.

use super::list::Part;
use super::observer::{Observer, TIMEOUT};
use luna_tests::memory::Memory;
use luna_tests::{Cluster, Kind, Result, Server, Setup, wait_until};
use std::fs::{self, File};
use std::io::Write;

const LUN_BYTES: u64 = 512 << 20;
const POOL_BYTES: u64 = 64 << 20;
/// The daemon buffers twice this much appended data, so the write returns although the LUN cannot take it.
const EXCESS_BYTES: u64 = 4 << 20;

#[test]
fn unmounting_a_full_lun_exits_as_listed() -> Result {
    let mut cluster = Cluster::without_volume("if-full", Setup { bytes: LUN_BYTES, slots: 2, ..Setup::default() })?;
    let pool_dir = cluster.dir.join("pool");
    fs::create_dir(&pool_dir)?;
    let pool = Memory::new(&pool_dir, POOL_BYTES)?;
    let lun = pool_dir.join("lun");
    File::create(&lun)?.set_len(LUN_BYTES)?;
    cluster.server = None;
    cluster.server = Some(Server::start(Kind::Luna, &lun, &cluster.dir.join("lun.sock"), &cluster.dir.join("serve.log"), "")?);
    cluster.mkfs()?;
    let host = cluster.add_host()?;
    cluster.mount(host)?;

    // The first file makes the daemon allocate space on the LUN for metadata, which must not count as free below.
    let mut first = File::create(cluster.path(host, "first"))?;
    first.write_all(&vec![1; 4 << 20])?;
    first.sync_all()?;
    drop(first);
    let space = rustix::fs::statvfs(&pool_dir)?;
    fs::write(cluster.path(host, "large"), vec![1; (space.f_bavail * space.f_bsize + EXCESS_BYTES) as usize])?;
    wait_until("the LUN is full", TIMEOUT, || cluster.ask_status(host).is_ok_and(|status| !status.full_luns.is_empty()))?;
    let mut observer = Observer::new(&cluster);
    observer.record_exit("full-lun", "luna status DIR", "the volume is degraded")?;
    observer.record_exit("full-lun", "luna umount DIR", "data waits for space")?;
    observer.record_exit("full-lun", "luna umount --force DIR", "data is lost")?;
    drop(pool);
    cluster.discard();
    observer.check(Part::FullLun)
}
