//! A standalone mount: a read-only mount that joins no cluster, typically of an array snapshot.
//!
//! It runs the ordinary file system with local locks and a read-only journal, over a view of the LUNs in which all dirty journals are
//! replayed.
//!
//! | file | job |
//! |---|---|
//! | `open` | opens the LUNs, refuses a volume that is in use or damaged, and reads the journals |
//! | `view` | the disk that the file system reads |
//! | `witness` | detects that a LUN has changed |
//! | `commands` | the replies of the control socket |
//!
//! Invariants:
//! - It never writes to a LUN, claims or reserves one, or communicates with another host.
//! - It uses nothing on this host that is named after the volume or the host, so the original volume can be mounted beside it.
//! - It sends I/O only on behalf of a request. An idle mount can therefore be unmounted even if its LUN is gone.

mod commands;
mod error;
mod open;
mod view;
mod witness;

pub use error::StandaloneError;

use super::file_system::fuse_options;
use crate::commands::control::Control;
use crate::error::NodeError;
use crate::options::MountOptions;
use crate::state::activity::VERSION;
use luna_control::state::HostState;
use luna_control::status::{self, Status};
use luna_dlm::{LockCache, PosixClient};
use luna_format::cluster::{RETENTION_KEY, Settings};
use luna_fs::fuse::{FuseMount, FuseOptions};
use luna_fs::{Fs, NoCluster, Volume, VolumeConfig};
use luna_journal::Journal;
use luna_lun::Lun;
use open::OpenVolume;
use serde_json::json;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

/// A standalone mount. Call [`Self::wait`] to serve it.
pub struct StandaloneMount {
    fuse: Arc<FuseMount>,
    control: Control,
}

/// Mounts a volume standalone, and ignores all options that concern the cluster. Returns when the directory is usable.
pub fn mount(options: &MountOptions) -> Result<StandaloneMount, StandaloneError> {
    let opened = open::open(options)?;
    let fs = start_file_system(&opened, options)?;
    let fuse_options = FuseOptions { read_only: true, fs_type: luna_control::names::STANDALONE_FS_TYPE, ..fuse_options(options) };
    let fuse = luna_fs::fuse::mount(&fs, &options.dir, &fuse_options).map_err(NodeError::system("cannot mount through FUSE"))?;
    let status = fixed_status(&opened, options);
    let answer = move |line: &str, _: &UnixStream| commands::answer(&fs.volume, &status, line);
    let control =
        Control::start(fuse.device(), Arc::new(answer)).map_err(NodeError::system("cannot open the control socket in /run/luna"))?;
    tracing::info!(journals = opened.replayed.replayed_hosts.len(), blocks = opened.replayed.replayed_blocks, "mounted standalone");
    Ok(StandaloneMount { fuse: Arc::new(fuse), control })
}

fn start_file_system(opened: &OpenVolume, options: &MountOptions) -> Result<Arc<Fs>, NodeError> {
    let OpenVolume { id, sb, .. } = *opened;
    let Lun { disk, queue, .. } = Lun::inline(Arc::clone(&opened.view) as _);
    // The slot only names a journal, which is never touched.
    let slot = 0;
    let journal = Journal::read_only(Arc::clone(&disk), id, sb.journal_region(slot), slot);
    let locks = LockCache::local();
    let cluster = Arc::new(NoCluster);
    let volume =
        Volume::new(VolumeConfig { sb, id, slot, epoch: 0, disk, queue, journal, locks: Arc::clone(&locks), cluster, discard: false });
    let weak = Arc::downgrade(&volume);
    opened.view.on_change(Box::new(move |reason| weak.upgrade().iter().for_each(|volume| volume.withdraw(reason))));
    if let Some(map) = &opened.map {
        crate::luns::map::count_unmapped(&volume, map);
    }
    // There is no reaper, so orphans keep their blocks.
    let fs = Fs::new(Arc::clone(&volume), PosixClient::local(), Arc::new(|_| ()));
    super::memory::limit_caches(&fs, options.cache)?;
    locks.set_hooks(fs.hooks());
    volume.read_unknown_groups();
    Ok(fs)
}

fn fixed_status(opened: &OpenVolume, options: &MountOptions) -> Status {
    let volume = status::Volume {
        id: hex::encode(opened.id),
        label: opened.sb.label_text(),
        lun: opened.luns.join(" + "),
        luns: opened.luns.clone(),
        slots: opened.sb.slots,
        more_bytes: 0,
    };
    let settings = Settings::KEYS.iter().map(|(key, ..)| ((*key).to_owned(), json!(opened.settings.get(key))));
    Status {
        volume,
        state: HostState::Standalone,
        version: VERSION.into(),
        commit: options.commit.into(),
        damage: opened.has_damage_flag,
        settings: settings.chain([(RETENTION_KEY.to_owned(), json!(opened.retention_seconds))]).collect(),
        standalone: Some(opened.replayed.clone()),
        ..Status::default()
    }
}

impl StandaloneMount {
    /// Waits until the directory is unmounted. There is nothing to write back, so the process may then exit.
    pub fn wait(self) -> Result<(), NodeError> {
        let ended = self.fuse.join().map_err(NodeError::system("a FUSE thread failed"));
        drop(self.control);
        // After 'umount -f' of a mount that is in use, it is still in the mount table.
        self.fuse.end();
        ended
    }

    /// The file system, to unmount it.
    pub fn file_system(&self) -> Arc<FuseMount> {
        Arc::clone(&self.fuse)
    }
}
