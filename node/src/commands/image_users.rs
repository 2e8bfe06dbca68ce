//! Finds the hosts that have an image in use, for a rollback or a replacement. Each host that is asked first drops its attachment of the image,
//! if no process has the device open.
//!
//! Hosts that do not answer are judged by their activity reports and by the image's open lock, and are listed as
//! unknown if neither settles it.
//!
//! Invariant: no answer is needed for correct data. The rollback itself takes the open lock.

use super::attach::detach_if_idle;
use crate::commands::error::CommandError;
use crate::links::exchange::Exchange;
use crate::state::MountState;
use crate::state::inquiries::ImageUse;
use luna_control::disks::ImageUsers;
use luna_format::{Ino, Slot};
use luna_fs::mount::Fs;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The kernel reports a close(2) to the daemon only after the call has returned, and udev opens devices briefly.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The kernel closes the image of a removed loop device in the background.
const LOOP_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a host to acknowledge the question. It exceeds the interval of the activity reports, so a silent host's report is current.
const ACK_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for the answer of a host that has acknowledged the question.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The order of the variants is part of the wire format.
#[derive(Debug, Serialize, Deserialize)]
enum Message {
    Question { number: u64, ino: Ino },
    Answer { number: u64, image_use: ImageUse },
}

pub(super) struct OtherHost {
    pub(super) slot: Slot,
    pub(super) name: String,
    /// A failed host answers nothing, and keeps its files open until it is recovered.
    pub(super) has_failed: bool,
}

/// Executes `image-users INODE`. This host keeps an idle attachment of its own, unless `detach_here` is set.
pub(crate) fn find(mount: &MountState, ino: Ino, detach_here: bool) -> Result<ImageUsers, CommandError> {
    let fs = mount.fs().ok_or(CommandError::Mounting)?;
    let is_open_elsewhere = || fs.is_open_elsewhere(ino).map_err(CommandError::ImageUsers);
    let is_open_here = if detach_here { release(mount, fs, ino) == ImageUse::Open } else { fs.volume.is_open(ino) };
    let mut users = ImageUsers { is_open_here, ..ImageUsers::default() };
    if is_open_elsewhere()? == Some(false) {
        return Ok(users);
    }
    let hosts = other_hosts(mount);
    let answers = ask(mount, &hosts, ino);
    let open_lock_says = is_open_elsewhere()?;
    if open_lock_says == Some(false) {
        return Ok(users);
    }
    let reports = mount.activity.disks();
    for host in hosts {
        let is_reported = || !host.has_failed && reports.iter().any(|disk| disk.inode == ino && disk.slot == host.slot);
        match answers.get(&host.slot) {
            Some(ImageUse::Closed) => {}
            Some(ImageUse::Open) => users.hosts.push(host.name),
            _ if is_reported() => users.hosts.push(host.name),
            _ => {
                users.failed_hosts.extend(host.has_failed.then(|| host.name.clone()));
                users.unknown_hosts.push(host.name);
            }
        }
    }
    users.is_open_elsewhere = open_lock_says == Some(true) || !users.hosts.is_empty();
    Ok(users)
}

pub(super) fn other_hosts(mount: &MountState) -> Vec<OtherHost> {
    let own_slot = mount.member_id.get().map(|(slot, _)| *slot);
    let mut hosts: Vec<OtherHost> = mount.host.inspect(|_, _, view| {
        let Some(view) = view else { return Vec::new() };
        let members = view.members.iter().map(|m| OtherHost { slot: m.slot, name: m.name.clone(), has_failed: false });
        let failed = view.dead.iter().map(|d| OtherHost { slot: d.slot, name: format!("the host in slot {}", d.slot), has_failed: true });
        members.chain(failed).collect()
    });
    hosts.retain(|host| Some(host.slot) != own_slot);
    hosts
}

/// Asks the members among `hosts`, and returns the answers that arrive in time.
fn ask(mount: &MountState, hosts: &[OtherHost], ino: Ino) -> BTreeMap<Slot, ImageUse> {
    let number = fastrand::u64(..);
    let members = || hosts.iter().filter(|host| !host.has_failed);
    mount.inquiries.answers.lock().insert(number, BTreeMap::new());
    members().for_each(|host| send(mount, host.slot, &Message::Question { number, ino }));
    let begun = Instant::now();
    let is_awaited = |host: &OtherHost| match mount.inquiries.answers.lock().get(&number).and_then(|answers| answers.get(&host.slot)) {
        None => begun.elapsed() < ACK_TIMEOUT,
        Some(ImageUse::Checking) => begun.elapsed() < ANSWER_TIMEOUT,
        Some(ImageUse::Closed | ImageUse::Open) => false,
    };
    while members().any(&is_awaited) && !mount.is_leaving() {
        std::thread::sleep(POLL_INTERVAL);
    }
    mount.inquiries.answers.lock().remove(&number).unwrap_or_default()
}

/// Drops this host's attachment of the image if it is idle, and waits briefly for the image to be closed.
fn release(mount: &MountState, fs: &Arc<Fs>, ino: Ino) -> ImageUse {
    let mut deadline = Instant::now() + CLOSE_TIMEOUT;
    while fs.volume.is_open(ino) {
        if Instant::now() >= deadline {
            return ImageUse::Open;
        }
        if detach_if_idle(mount, fs, ino, "the image is about to be rolled back or replaced") {
            deadline = Instant::now() + LOOP_CLOSE_TIMEOUT;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    ImageUse::Closed
}

fn send(mount: &MountState, to: Slot, message: &Message) {
    mount.peers.send(to, Exchange::ImageUsers.encode(message));
}

/// Handles a message from another host without blocking.
pub(crate) fn receive(mount: &Arc<MountState>, from: Slot, message: &[u8]) {
    match postcard::from_bytes(message) {
        Ok(Message::Question { number, ino }) => answer(mount, from, number, ino),
        Ok(Message::Answer { number, image_use }) => {
            if let Some(answers) = mount.inquiries.answers.lock().get_mut(&number) {
                answers.insert(from, image_use);
            }
        }
        // A later release may have more messages.
        Err(_) => {}
    }
}

fn answer(mount: &Arc<MountState>, to: Slot, number: u64, ino: Ino) {
    let Some(fs) = mount.fs().map(Arc::clone) else {
        if !mount.restarts.is_successor.load(std::sync::atomic::Ordering::SeqCst) {
            send(mount, to, &Message::Answer { number, image_use: ImageUse::Closed });
        }
        return;
    };
    send(mount, to, &Message::Answer { number, image_use: ImageUse::Checking });
    let mount = Arc::clone(mount);
    let work = move || send(&mount, to, &Message::Answer { number, image_use: release(&mount, &fs, ino) });
    if let Err(error) = luna_sys::threads::spawn("luna-release", work) {
        tracing::warn!(%error, "cannot start a thread to tell another host whether an image is in use");
    }
}
