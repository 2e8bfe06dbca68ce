//! The state of one mount, shared by its threads.
//!
//! `mount` creates it; the control socket, the announcements of free space and the growing of the volume use it. Each part with
//! rules of its own has a file in this folder.

pub(crate) mod activity;
pub(crate) mod bypass_shares;
pub(crate) mod departure;
pub(crate) mod ending;
pub(crate) mod freeze;
pub(crate) mod health;
pub(crate) mod inquiries;
pub(crate) mod known_label;
pub(crate) mod lun_migration;
pub(crate) mod path_watch;
pub(crate) mod restarts;
pub(crate) mod resumption;

use crate::cluster::blocks::ClusterDisk;
use crate::cluster::host::{Host, RouterInput};
use crate::devices::claim::ClusterContext;
use crate::devices::luns::HeldLuns;
use crate::disks::table::AttachedDisks;
use crate::fencing::fencer::Fencer;
use crate::links::peers::Peers;
use crate::options::MountOptions;
use crate::state::activity::Activity;
use crate::state::departure::Departure;
use crate::state::ending::FirstEnding;
use crate::state::freeze::Freezes;
use crate::state::inquiries::Inquiries;
use crate::state::known_label::KnownLabel;
use crate::state::lun_migration::LunMigration;
use crate::state::restarts::Restarts;
use crate::takeover::Takeovers;
use luna_cluster::{Input, KnownSize, StopCause};
use luna_control::resume::{Resume, ResumeMode};
use luna_dlm::PosixClient;
use luna_format::superblock::Superblock;
use luna_format::{Incarnation, Slot, VolumeId};
use luna_fs::Volume;
use luna_fs::mount::Fs;
use luna_fs::volume::reaper::Reaper;
use luna_lun::span::Span;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

/// The parts that exist after the file system has started.
pub(crate) struct RunningFs {
    pub(crate) volume: Arc<Volume>,
    pub(crate) fs: Arc<Fs>,
    pub(crate) reaper: Arc<Reaper>,
    pub(crate) posix: Arc<PosixClient>,
}

/// State shared by the threads of one mount.
pub(crate) struct MountState {
    pub(crate) options: MountOptions,
    pub(crate) volume_id: VolumeId,
    pub(crate) sb: Superblock,
    pub(crate) host: Arc<Host>,
    pub(crate) peers: Arc<Peers>,
    /// Set when this host has joined.
    pub(crate) member_id: OnceLock<(Slot, Incarnation)>,
    pub(crate) fencer: Fencer,
    pub(crate) cluster_disk: Arc<ClusterDisk>,
    pub(crate) takeovers: Takeovers,
    /// The LUNs of the volume.
    pub(crate) luns: Arc<HeldLuns>,
    /// The volume with the client name of this slot, after JOIN.
    pub(crate) data: OnceLock<Arc<Span>>,
    pub(crate) disks: AttachedDisks,
    /// Version of the superblock that this host uses.
    pub(crate) superblock_version: AtomicU32,
    /// What this host has announced last.
    pub(crate) known_size: Mutex<KnownSize>,
    /// Held by the one thread that changes the size, the label, the LUN map or the protective blocks of the volume.
    pub(crate) layout_change: Mutex<()>,
    /// Held during a purge, or a step of `luna trim` or `luna defrag`. An unmount waits for it, because a write or discard that arrived after
    /// this host has left could destroy the data of another host.
    pub(crate) maintenance_io: Mutex<()>,
    pub(crate) migration: LunMigration,
    /// What this host asks the others about the use of images.
    pub(crate) inquiries: Inquiries,
    /// What this host does for `luna freeze`.
    pub(crate) freezes: Freezes,
    /// Which cluster this is, for LUNs that are added later.
    pub(crate) context: ClusterContext,
    pub(crate) label: KnownLabel,
    /// Which disk files the hosts read and write.
    pub(crate) activity: Activity,
    pub(crate) running: OnceLock<RunningFs>,
    pub(crate) stop: AtomicBool,
    pub(crate) restarts: Restarts,
    /// Set once the mount has a mirror.
    pub(crate) resumption: OnceLock<resumption::Resumption>,
    /// Why it has none, although the mount options ask for `resume`.
    pub(crate) resume_obstacle: Mutex<Option<String>>,
    /// The volume says that discards destroy its data.
    pub(crate) has_unsafe_discards: std::sync::atomic::AtomicBool,
    /// The first cause for which this host has lost the volume, and its description. Only a mount with the option `resume` has it.
    pub(crate) loss: OnceLock<(StopCause, String)>,
    pub(crate) departure: Departure,
    pub(crate) ending: Arc<FirstEnding>,
}

impl MountState {
    /// Returns only if this host still has the volume, or if no other daemon can resume its files.
    pub(crate) fn exit_if_resumable(&self) {
        if let Some((resumption, (cause, reason))) = self.resumption.get().zip(self.loss.get()) {
            resumption.exit_if_possible(*cause, reason, self.host.last_heartbeat_ms());
        }
    }

    /// `None` without the mount option `resume`.
    pub(crate) fn resume_status(&self) -> Option<Resume> {
        let without_mirror = || {
            let obstacle = self.resume_obstacle.lock().clone().unwrap_or_else(|| "the mount is starting; wait a moment".into());
            (self.options.resume != ResumeMode::Off).then(|| Resume { obstacle: Some(obstacle), ..Resume::default() })
        };
        let status = self.resumption.get().map(resumption::Resumption::status).or_else(without_mirror)?;
        let within_seconds = self.options.resume_limit().as_secs();
        Some(Resume { is_automatic: self.options.resume == ResumeMode::Auto, within_seconds, ..status })
    }

    /// From now on, a crash or an eviction ends the mount.
    pub(crate) fn rule_out_resume(&self, reason: &str) {
        if let Some(resumption) = self.resumption.get() {
            resumption.update(|note| _ = note.end.get_or_insert_with(|| reason.to_owned()));
        }
    }

    /// Changes what this host announces in its heartbeats.
    pub(crate) fn announce(&self, change: impl FnOnce(&mut KnownSize)) {
        let mut known = self.known_size.lock();
        let before = *known;
        change(&mut known);
        if *known != before {
            self.host.post(RouterInput::Cluster(Input::KnownSize(*known)));
        }
    }

    /// Frees orphans. `None` before the file system has started.
    pub(crate) fn reaper(&self) -> Option<&Arc<Reaper>> {
        self.running.get().map(|r| &r.reaper)
    }

    pub(crate) fn volume(&self) -> Option<&Arc<Volume>> {
        self.running.get().map(|r| &r.volume)
    }

    pub(crate) fn fs(&self) -> Option<&Arc<Fs>> {
        self.running.get().map(|r| &r.fs)
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.departure.has_begun() || self.is_stopping()
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stop.load(Ordering::Acquire)
    }
}
