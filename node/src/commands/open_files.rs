//! Asks all hosts about the files that they have open. The answers are JSON, so that later releases can add to them.
//!
//! Invariant: a question changes nothing, and silence means "unknown".

use super::error::CommandError;
use super::image_users::other_hosts;
use super::processes;
use crate::links::exchange::Exchange;
use crate::state::MountState;
use luna_control::disks::{HostUse, Openers};
use luna_format::{Ino, Slot};
use luna_fs::mount::{DeletedDisk, Fs};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// An answer may wait for a lock, so further questions are dropped.
const MAX_RUNNING_ANSWERS: usize = 16;

/// The order of the variants is part of the wire format.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Topic {
    DeletedDisks,
    Openers(Ino),
}

/// The order of the variants is part of the wire format.
#[derive(Debug, Serialize, Deserialize)]
enum Message {
    Question { number: u64, topic: Topic },
    Answer { number: u64, json: String },
}

/// The deleted disks that VMs use on any host, including those that are not reported yet.
pub(super) fn deleted_disks(mount: &MountState, fs: &Arc<Fs>) -> Vec<DeletedDisk> {
    let mut disks = mount.activity.open_disks.deleted_now(fs);
    disks.extend(ask::<Vec<DeletedDisk>>(mount, Topic::DeletedDisks).into_values().flatten());
    disks.extend(mount.activity.deleted_disks().into_iter().map(|(_, disk)| disk));
    disks
}

/// Executes `openers INODE`.
pub(super) fn openers(mount: &MountState, ino: Ino) -> Result<Openers, CommandError> {
    let fs = mount.fs().ok_or(CommandError::Mounting)?;
    let mut answers = ask::<Option<HostUse>>(mount, Topic::Openers(ino));
    let mut openers = Openers { hosts: Vec::from_iter(processes::use_of(mount, fs, ino)), unknown_hosts: Vec::new() };
    for host in other_hosts(mount) {
        match answers.remove(&host.slot) {
            Some(answer) => openers.hosts.extend(answer),
            None => openers.unknown_hosts.push(host.name),
        }
    }
    Ok(openers)
}

fn ask<T: DeserializeOwned>(mount: &MountState, topic: Topic) -> BTreeMap<Slot, T> {
    let number = fastrand::u64(..);
    let (sender, receiver) = mpsc::channel();
    mount.inquiries.open_files.lock().insert(number, sender);
    let mut members = other_hosts(mount);
    members.retain(|host| !host.has_failed && !mount.activity.ignores_open_files(host.slot));
    for host in &members {
        mount.peers.send(host.slot, Exchange::OpenFiles.encode(&Message::Question { number, topic }));
    }
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let arrivals = std::iter::from_fn(|| receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok());
    let answers = arrivals.take(members.len()).filter_map(|(slot, json)| Some((slot, serde_json::from_str(&json).ok()?))).collect();
    mount.inquiries.open_files.lock().remove(&number);
    answers
}

/// Handles a message from another host without blocking.
pub(crate) fn receive(mount: &Arc<MountState>, from: Slot, message: &[u8]) {
    match postcard::from_bytes(message) {
        Ok(Message::Question { number, topic }) => answer(mount, from, number, topic),
        Ok(Message::Answer { number, json }) => {
            if let Some(asker) = mount.inquiries.open_files.lock().get(&number) {
                let _ = asker.send((from, json));
            }
        }
        // A later release may have more topics.
        Err(_) => {}
    }
}

fn answer(mount: &Arc<MountState>, to: Slot, number: u64, topic: Topic) {
    let running = Arc::clone(&mount.inquiries.running_answers);
    let Some(fs) = mount.fs().filter(|_| Arc::strong_count(&running) <= MAX_RUNNING_ANSWERS).map(Arc::clone) else { return };
    let mount = Arc::clone(mount);
    let work = move || {
        let json = match topic {
            Topic::DeletedDisks => {
                serde_json::to_string(&crate::state::activity::within_budget(mount.activity.open_disks.deleted_now(&fs)))
            }
            Topic::Openers(ino) => serde_json::to_string(&processes::use_of(&mount, &fs, ino)),
        };
        mount.peers.send(to, Exchange::OpenFiles.encode(&Message::Answer { number, json: json.unwrap_or_default() }));
        drop(running);
    };
    if let Err(error) = luna_sys::threads::spawn("luna-open-files", || luna_dlm::in_background(work)) {
        tracing::warn!(%error, "cannot start a thread to tell another host about open files");
    }
}
