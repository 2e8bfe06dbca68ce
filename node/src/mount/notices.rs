//! The manager thread: executes the notices of the router, one after the other.
//!
//! The orders of a takeover wait in the same queue as the other notices, so that none overtakes a new epoch or the eviction of this host.

use super::threads::{TICK, spawn};
use crate::cluster::host::{Notice, RouterInput, now_ms};
use crate::commands::dismissal;
use crate::commands::{freeze, image_users, open_files, writer_reports};
use crate::links::exchange::Exchange;
use crate::luns::first_map;
use crate::state::MountState;
use crate::takeover;
use crossbeam_channel::{Receiver, Sender};
use luna_cluster as cluster;
use luna_format::{Incarnation, Slot};
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(super) enum JoinResult {
    Joined(Slot, Incarnation),
    Refused(cluster::Refusal),
}

/// The manager thread: executes the notices of the router.
pub(super) fn manage(mount: &Arc<MountState>, notices: &Receiver<Notice>, joined: &Sender<JoinResult>, left: &Sender<()>) {
    for n in notices {
        match n {
            Notice::Joined(slot, incarnation) => drop(joined.send(JoinResult::Joined(slot, incarnation))),
            Notice::Refused(reason) => drop(joined.send(JoinResult::Refused(reason))),
            Notice::Left => drop(left.send(())),
            Notice::Takeover(order) => takeover::perform(&mount.takeovers, order),
            Notice::Space(news) => {
                if let Some(v) = mount.volume() {
                    luna_fs::volume::apply_news(v, &news);
                }
            }
            Notice::Activity(slot, incarnation, bytes) => match Exchange::split(&bytes) {
                Some((Exchange::FirstMap, message)) => first_map::receive(mount, slot, message),
                Some((Exchange::ImageUsers, message)) => image_users::receive(mount, slot, message),
                Some((Exchange::Dismissal, message)) => dismissal::receive(mount, slot, message),
                Some((Exchange::Freeze, message)) => freeze::receive(mount, slot, message),
                Some((Exchange::WriterReport, message)) => writer_reports::receive(mount, slot, message),
                Some((Exchange::OpenFiles, message)) => open_files::receive(mount, slot, message),
                None => mount.activity.receive((slot, incarnation), &bytes),
            },
            Notice::Epoch(epoch) => {
                if let Some(v) = mount.volume() {
                    v.epoch.store(epoch, Ordering::Relaxed);
                }
            }
            Notice::Evicted(reason) => {
                tracing::error!(reason, "this host was evicted from the volume; unmount and mount again");
                mount.peers.stop();
                if let Some(r) = mount.running.get() {
                    r.volume.withdraw(&reason);
                    r.posix.withdraw();
                    let fs = Arc::clone(&r.fs);
                    let _ = spawn("luna-drop-pages", move || fs.drop_pages());
                }
                announce_drained(mount);
                let _ = joined.send(JoinResult::Refused(cluster::Refusal::Stopped(reason)));
                let _ = left.send(());
            }
        }
    }
}

/// After an eviction: announces in the last heartbeat that this host has no I/O in flight. Then the other hosts need not wait until
/// its lease has expired. The lease gate is closed, so no new requests are sent. If it is not certain that all requests have completed,
/// nothing is announced.
fn announce_drained(mount: &Arc<MountState>) {
    let s = Arc::clone(mount);
    let _ = spawn("luna-drain", move || {
        // only within this time: later the slot, and so its heartbeat block, may belong to another host
        let until = now_ms() + s.options.timing.pause_ms;
        while let Some(r) = s.running.get().filter(|_| now_ms() < until && !s.stop.load(Ordering::Acquire)) {
            // check the core before the disks: a core that is quiet after the eviction sends no more requests
            let is_quiet = s.host.inspect(|c, _, _| c.is_quiet());
            let disks = [
                s.cluster_disk.is_drained(),
                r.volume.disk.is_drained(),
                r.volume.queue.is_drained(),
                !s.disks.use_lun(),
                s.migration.is_drained(),
            ];
            if is_quiet && disks == [true; 5] {
                tracing::info!("this host has no I/O in flight; telling the other hosts");
                return s.host.post(RouterInput::Cluster(cluster::Input::Drained));
            }
            std::thread::sleep(TICK);
        }
    });
}
