//! Finds the guests that write to the disks of a VM, and has a watchdog freeze each of them.
//!
//! Invariant: guests are frozen in sorted order, so that concurrent jobs cannot wait for each other.

use crate::guest::{Guest, GuestId};
use crate::host::{Host, entries};
use crate::libvirt::View;
use crate::platforms::{self, Volume};
use crate::watchdog::{COMMAND, LOCK_DIRECTORY, Order, Reply};
use anyhow::{Context, Result, anyhow, bail, ensure};
use luna_client::daemon;
use luna_client::escape::escaped;
use luna_inventory::jobs::{JobKind, JobStore};
use luna_inventory::vm_files::{Role, VmFiles};
use luna_inventory::vms::Inventory;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Guests whose file systems are frozen. Dropping it thaws them.
#[derive(Debug)]
pub struct Frozen {
    host: Host,
    watchdogs: Vec<Watchdog>,
}

impl Frozen {
    /// Fails if a guest may still be frozen, or has not stayed frozen until now.
    pub fn thaw(mut self) -> Result<()> {
        self.release()
    }

    fn release(&mut self) -> Result<()> {
        for watchdog in &self.watchdogs {
            let _ = watchdog.channel.get_ref().shutdown(Shutdown::Write);
        }
        let mut result = Ok(());
        for mut watchdog in self.watchdogs.drain(..) {
            result =
                result.and(watchdog.reply(&self.host).with_context(|| format!("the freeze of {} has ended abnormally", watchdog.guest)));
        }
        result
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = self.release();
    }
}

#[derive(Debug)]
struct Watchdog {
    guest: GuestId,
    /// Its standard input and output.
    channel: BufReader<UnixStream>,
}

impl Watchdog {
    fn start(host: &Host, guest: &GuestId, freezes: bool) -> Result<Self> {
        let (channel, far_end) = UnixStream::pair()?;
        // It may first have to wait for the freeze of another job.
        channel.set_read_timeout(Some(3 * host.agent_timeout + host.max_frozen))?;
        let far_end = OwnedFd::from(far_end);
        let mut command = Command::new(&host.luna);
        command.arg(COMMAND).arg(serde_json::to_string(&Order { host: host.clone(), guest: guest.clone(), freezes })?);
        command.current_dir("/").stdin(far_end.try_clone()?).stdout(far_end).stderr(Stdio::null());
        let mut child = command.spawn().context("cannot start the watchdog")?;
        std::thread::Builder::new().spawn(move || child.wait())?;
        Ok(Self { guest: guest.clone(), channel: BufReader::new(channel) })
    }

    fn reply(&mut self, host: &Host) -> Result<()> {
        let mut line = String::new();
        if self.channel.read_line(&mut line).context("the guest does not answer")? == 0 {
            Self::start(host, &self.guest, false)?.channel.read_line(&mut line)?;
            bail!("its watchdog was killed");
        }
        serde_json::from_str::<Reply>(&line)?.error.map_or(Ok(()), |error| Err(anyhow!(error)))
    }
}

impl Host {
    /// See [`freeze`](fn@crate::freeze).
    pub fn freeze(&self, source: &Path) -> Result<Frozen> {
        let (store, source) = JobStore::holding(source)?;
        let vm = Inventory::of(&store)?.vm(&source, JobKind::Snapshot)?;
        let volume = Volume::new(&store.root)?;
        let mut errors = Vec::new();
        let mut guests = platforms::guests(self, View::Live, None, &mut errors);
        let is_copied = |image: PathBuf| vm.files.iter().any(|file| file.path == store.root.join(&image));
        guests.retain(|guest| guest.disks.iter().filter(|disk| disk.is_writable).filter_map(|disk| volume.image(disk)).any(is_copied));
        // A guest that cannot be read matters only if it may be one of the writers.
        require_no_other_writer(&volume, &vm, &guests).map_err(|error| match errors.pop() {
            Some(cause) => cause.context(error),
            None => error,
        })?;
        let mut frozen = Frozen { host: self.clone(), watchdogs: Vec::new() };
        for guest in &guests {
            frozen.watchdogs.push(self.freeze_guest(guest).with_context(|| format!("cannot freeze {}", guest.id))?);
        }
        Ok(frozen)
    }

    fn freeze_guest(&self, guest: &Guest) -> Result<Watchdog> {
        if let Some(obstacle) = guest.freeze_obstacle {
            bail!(obstacle);
        }
        let mut watchdog = Watchdog::start(self, &guest.id, true)?;
        watchdog.reply(self)?;
        Ok(watchdog)
    }

    /// See [`thaw_abandoned`](fn@crate::thaw_abandoned). It does not wait for the guests.
    pub fn thaw_abandoned(&self) -> Vec<anyhow::Error> {
        let is_abandoned = |lock: &&PathBuf| {
            lock.metadata().is_ok_and(|about| about.len() > 0) && File::open(lock).is_ok_and(|file| file.try_lock().is_ok())
        };
        let locks = entries(&self.root.join(LOCK_DIRECTORY)).unwrap_or_default();
        let guests = locks.iter().filter(is_abandoned).filter_map(|lock| GuestId::of_file(lock));
        guests.filter_map(|guest| Watchdog::start(self, &guest, false).with_context(|| format!("cannot thaw {guest}")).err()).collect()
    }
}

/// Fails if a file of the VM is open for writing on another host, or here by something else than `guests`.
fn require_no_other_writer(volume: &Volume, vm: &VmFiles, guests: &[Guest]) -> Result<()> {
    let status = daemon::status(&volume.root)?;
    // A disk can keep its data in other files, like a VMDK.
    let layers = guests.iter().flat_map(|guest| &guest.disks).flat_map(|disk| volume.layers(disk));
    let frozen: Vec<PathBuf> = layers.map(|layer| volume.root.join(layer.path)).collect();
    for open in daemon::disks(&volume.root)?.disks.iter().filter(|open| open.writers > 0) {
        let mut names = vm.files.iter().filter(|file| file.role != Role::Other && file.id.inode == open.inode).peekable();
        let Some(image) = names.peek().map(|file| escaped(&file.path)) else { continue };
        // The last report of a failed host remains for some seconds.
        let Some(member) = status.member(open.slot) else { continue };
        ensure!(Some(open.slot) == status.slot, "cannot freeze the writer of {image}: it runs on {}", member.name);
        ensure!(
            names.any(|file| frozen.contains(&file.path)),
            "cannot freeze the writer of {image}: it is not a VM of Proxmox VE or libvirt"
        );
    }
    Ok(())
}
