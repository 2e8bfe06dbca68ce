//! Before a volume gets its first map, asks the other hosts whether they could use it.
//!
//! That map is irreversible. So a command that has to fail because a host does not see the new LUN must find that out first.
//!
//! A host that has no TCP connection is not waited for. It can still refuse the map later (`crate::luns::map`). Cost: three small messages
//! for each host, once in the life of a volume.

use crate::links::exchange::Exchange;
use crate::luns::error::ChangeError;
use crate::state::MountState;
use crate::state::lun_migration::Answer;
use luna_format::map::{LUN_KNOWN, LunEntry, name_field};
use luna_format::{BLOCK_U64, Slot};
use luna_label::luns::{locate, open};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::{Duration, Instant};
use zerocopy::FromZeros;

/// Time limit for all hosts to open a new LUN.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// A host that has not acknowledged the question within this time is not waited for.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The interval between searches for a LUN, each of which may read all devices.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);

/// A LUN that the volume is about to get.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Wanted {
    id: [u8; 16],
    blocks: u64,
    name: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Message {
    /// Could this host use a map with these LUNs? 0.7.0 ends its questions with an empty list, which needs no answer.
    Question(u64, Vec<Wanted>),
    Answer(u64, Answer),
}

/// Fails if a host could not use a map with these LUNs.
pub(crate) fn ask(mount: &MountState, luns: &[LunEntry], check: &dyn Fn() -> Result<(), ChangeError>) -> Result<(), ChangeError> {
    let number = fastrand::u64(1..);
    mount.migration.begin_poll(number);
    let wanted = luns.iter().map(|l| Wanted { id: l.id, blocks: l.blocks, name: l.name() }).collect();
    let others = send_to_all(mount, &Message::Question(number, wanted));
    let begun = Instant::now();
    loop {
        let answers = mount.migration.answers();
        let mut waits = false;
        // If the connection of a host breaks, its answer can be lost.
        for (slot, name) in others.iter().filter(|(slot, _)| mount.peers.is_up(*slot)) {
            match answers.get(slot) {
                Some(Answer::No(why)) => return Err(ChangeError::HostRefuses { name: name.clone(), why: why.clone() }),
                Some(Answer::Lacks(lun)) => return Err(ChangeError::NotSeen { host: name.clone(), lun: lun.clone() }),
                Some(Answer::Yes) => {}
                // The host times out by itself before this, unless a device hangs.
                Some(Answer::Searches) if begun.elapsed() > OPEN_TIMEOUT + ACK_TIMEOUT => {
                    let names: Vec<String> = luns.iter().map(LunEntry::name).collect();
                    return Err(ChangeError::NotSeen { host: name.clone(), lun: names.join(" and ") });
                }
                Some(Answer::Searches) => waits = true,
                None => waits |= begun.elapsed() < ACK_TIMEOUT,
            }
        }
        if !waits {
            return Ok(());
        }
        check()?;
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns slot and name of the hosts that have a connection to this one.
fn send_to_all(mount: &MountState, message: &Message) -> Vec<(Slot, String)> {
    let me = mount.member_id.get().map(|(slot, _)| *slot);
    let members =
        mount.host.inspect(|_, _, view| view.iter().flat_map(|v| &v.members).map(|m| (m.slot, m.name.clone())).collect::<Vec<_>>());
    let others = members.into_iter().filter(|(slot, _)| Some(*slot) != me && mount.peers.is_up(*slot));
    others.inspect(|(slot, _)| send(mount, *slot, message)).collect()
}

fn send(mount: &MountState, to: Slot, message: &Message) {
    mount.peers.send(to, Exchange::FirstMap.encode(message));
}

/// Handles a message from another host without blocking.
pub(crate) fn receive(mount: &Arc<MountState>, from: Slot, message: &[u8]) {
    match postcard::from_bytes(message) {
        Ok(Message::Question(_, luns)) if luns.is_empty() => {}
        Ok(Message::Question(number, luns)) => {
            send(mount, from, &Message::Answer(number, Answer::Searches));
            let mount = Arc::clone(mount);
            // Scanning the devices is slow. If no thread can be started, the asking host times out.
            let work = move || send(&mount, from, &Message::Answer(number, search(&mount, &luns)));
            let _ = luna_sys::threads::spawn("luna-search", work);
        }
        Ok(Message::Answer(number, answer)) => mount.migration.record_answer(number, from, answer),
        Err(_) => {}
    }
}

/// Searches for the LUNs until all are found or the time limit expires.
fn search(mount: &MountState, luns: &[Wanted]) -> Answer {
    let begun = Instant::now();
    loop {
        let mut lacks = luns.iter().map(|lun| (lun, sees(mount, lun)));
        match lacks.find(|(_, seen)| !matches!(seen, Ok(true))) {
            None => return Answer::Yes,
            _ if begun.elapsed() < OPEN_TIMEOUT && !mount.is_stopping() => std::thread::sleep(SEARCH_INTERVAL),
            Some((lun, Ok(_))) => return Answer::Lacks(lun.name.clone()),
            Some((_, Err(why))) => return Answer::No(why.to_string()),
        }
    }
}

/// Whether this host sees the LUN in its full size.
fn sees(mount: &MountState, lun: &Wanted) -> Result<bool, ChangeError> {
    let entry = LunEntry { id: lun.id, blocks: lun.blocks, state: LUN_KNOWN, name: name_field(&lun.name), ..LunEntry::new_zeroed() };
    let Some(spec) = locate(&entry, &mount.options.more_luns)? else { return Ok(false) };
    let disk = open(&spec)?;
    let size = |rescan| disk.refresh_size(rescan, 0).unwrap_or(0);
    Ok(size(false) >= lun.blocks * BLOCK_U64 || size(true) >= lun.blocks * BLOCK_U64)
}
