//! A successor may use the NBD export of its predecessor. That must not weaken fencing at a `qemu-storage-daemon`.

use super::kit::two_hosts;
use anyhow::ensure;
use luna_lun::FenceOutcome;
use luna_node::fencing::qmp::Exports;
use luna_node::fencing::target::FenceTarget;
use luna_tests::{Cluster, Kind, Result, Setup};

fn exports(cluster: &Cluster) -> Result<Exports> {
    Ok(Exports::new(cluster.dir.join("lun.qmp"), cluster.lun().parse()?, "volume".into()))
}

#[test]
fn neither_daemon_adds_an_export_after_the_fence() -> Result {
    let cluster = Cluster::with("rs-export", Setup { kind: Kind::StorageDaemon, hosts: 0, ..two_hosts() })?;
    let predecessor = exports(&cluster)?;
    predecessor.enter(0, 1)?;
    ensure!(exports(&cluster)?.fence(0, 2, 0) == FenceOutcome::Fenced);
    // The next owner of the slot.
    exports(&cluster)?.enter(0, 3)?;
    let successor = exports(&cluster)?;
    successor.inherit();
    for entered in [predecessor.enter(0, 1), successor.enter(0, 1), successor.enter(0, 2)] {
        ensure!(entered.as_ref().is_err_and(|error| error.to_string().contains("was fenced")), "{entered:?}");
    }
    cluster.finish()
}

#[test]
fn a_second_lun_does_not_get_the_export_of_the_first() -> Result {
    let cluster = Cluster::with("rs-second", Setup { kind: Kind::StorageDaemon, hosts: 0, ..two_hosts() })?;
    let first = exports(&cluster)?;
    first.enter(0, 1)?;
    let second = exports(&cluster)?;
    let entered = second.enter(0, 1);
    ensure!(entered.as_ref().is_err_and(|error| error.to_string().contains("only one LUN")), "{entered:?}");
    second.leave(0, 1);
    ensure!(first.enter(0, 1).is_ok(), "the refused mount has deleted the export of the first");
    cluster.finish()
}
