//! Before a volume gets its first map, asks the other hosts whether they could use it.
//!
//! There is no way back from that map: earlier versions of Luna cannot mount the volume any more. So a command that has to fail because a
//! host does not see the new LUN must find that out first. Hosts of earlier releases also stop kernel bypass when they are asked.
//!
//! The messages go the way of the activity reports. A host that ignores them, because it is an earlier version or has no TCP connection, is
//! not waited for. It can still refuse the map later (`crate::luns::map`). Cost: three small messages for each host, once in the life of a volume.

use crate::links::wire::{Packet, encode_packet};
use crate::state::MountState;
use crate::state::questions::Answer;
use luna_format::map::{LUN_KNOWN, LunEntry, name_field};
use luna_format::{BLOCK_U64, Slot};
use luna_label::luns::{locate, open};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use zerocopy::FromZeros;

/// Time limit for all hosts to open a new LUN.
pub(crate) const OPEN: Duration = Duration::from_secs(30);
/// Begins each message. Earlier versions take it for a damaged activity report and ignore it.
pub(crate) const MARK: [u8; 11] = [0xff; 11];
/// After this time without a sign that it has the question, a host is not waited for.
const SIGN: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_millis(10);
/// Interval for looking for a LUN. It can mean to read all devices.
const SEARCH: Duration = Duration::from_millis(500);

/// A LUN that the volume is about to get.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Wanted {
    id: [u8; 16],
    blocks: u64,
    name: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Message {
    /// Could this host use a map with these LUNs? None: the map is valid, or the command has failed.
    Question(u64, Vec<Wanted>),
    Answer(u64, Answer),
}

/// The error for a host that cannot use a new LUN.
pub(crate) fn not_seen(host: &str, lun: &str) -> String {
    let advice = format!("connect the LUN to {host}, or rescan it there, and try again");
    format!("{host} does not see {lun}, or sees it smaller; the volume does not use it. {advice}")
}

/// Fails if a host could not use a map with these LUNs. The caller must call [`end`] afterwards.
pub(crate) fn ask(mount: &MountState, luns: &[LunEntry], check: &dyn Fn() -> Result<(), String>) -> Result<(), String> {
    let number = fastrand::u64(1..);
    *mount.questions.asked.lock() = (number, BTreeMap::new());
    let wanted = luns.iter().map(|l| Wanted { id: l.id, blocks: l.blocks, name: l.name() }).collect();
    let others = send_to_all(mount, &Message::Question(number, wanted));
    let begun = Instant::now();
    loop {
        let answers = mount.questions.asked.lock().1.clone();
        let mut waits = false;
        // if the connection of a host breaks, its answer can be lost
        for (slot, name) in others.iter().filter(|(slot, _)| mount.peers.is_up(*slot)) {
            match answers.get(slot) {
                Some(Answer::No(why)) => return Err(format!("{name}: {why}")),
                Some(Answer::Lacks(lun)) => return Err(not_seen(name, lun)),
                Some(Answer::Yes) => {}
                // it gives up by itself before that, unless a device does not answer
                Some(Answer::Searches) if begun.elapsed() > OPEN + SIGN => {
                    let names: Vec<String> = luns.iter().map(LunEntry::name).collect();
                    return Err(not_seen(name, &names.join(" and ")));
                }
                Some(Answer::Searches) => waits = true,
                None => waits |= begun.elapsed() < SIGN,
            }
        }
        if !waits {
            return Ok(());
        }
        check()?;
        std::thread::sleep(TICK);
    }
}

/// Lets hosts of earlier releases resume kernel bypass, if the volume has no map.
pub(crate) fn end(mount: &MountState) {
    send_to_all(mount, &Message::Question(0, Vec::new()));
}

/// Returns slot and name of the hosts that have a connection to this one.
fn send_to_all(mount: &MountState, message: &Message) -> Vec<(Slot, String)> {
    let me = mount.member_id.get().map(|me| me.0);
    let members =
        mount.host.inspect(|_, _, view| view.iter().flat_map(|v| &v.members).map(|m| (m.slot, m.name.clone())).collect::<Vec<_>>());
    let others = members.into_iter().filter(|(slot, _)| Some(*slot) != me && mount.peers.is_up(*slot));
    others.inspect(|(slot, _)| send(mount, *slot, message)).collect()
}

fn send(mount: &MountState, to: Slot, message: &Message) {
    let Ok(bytes) = postcard::to_stdvec(message) else { return };
    mount.peers.send(to, encode_packet(&Packet::Activity([&MARK[..], &bytes].concat())));
}

/// Handles a message of another host. `false`: it is an activity report.
pub(crate) fn receive(mount: &Arc<MountState>, from: Slot, bytes: &[u8]) -> bool {
    let Some(message) = bytes.strip_prefix(&MARK) else { return false };
    match postcard::from_bytes(message) {
        Ok(Message::Question(_, luns)) if luns.is_empty() => {}
        Ok(Message::Question(number, luns)) => {
            send(mount, from, &Message::Answer(number, Answer::Searches));
            let mount = Arc::clone(mount);
            // reading the devices takes long; without a thread, the other host goes on after its time limit
            let work = move || send(&mount, from, &Message::Answer(number, search(&mount, &luns)));
            let _ = std::thread::Builder::new().name("luna-search".into()).spawn(work);
        }
        Ok(Message::Answer(number, answer)) => {
            let mut asked = mount.questions.asked.lock();
            if asked.0 == number {
                asked.1.insert(from, answer);
            }
        }
        Err(_) => {}
    }
    true
}

/// Looks for the LUNs until all are there, or the time is over.
fn search(mount: &MountState, luns: &[Wanted]) -> Answer {
    let begun = Instant::now();
    loop {
        let mut lacks = luns.iter().map(|lun| (lun, sees(mount, lun)));
        match lacks.find(|(_, seen)| *seen != Ok(true)) {
            None => return Answer::Yes,
            _ if begun.elapsed() < OPEN && !mount.is_stopping() => std::thread::sleep(SEARCH),
            Some((lun, Ok(_))) => return Answer::Lacks(lun.name.clone()),
            Some((_, Err(why))) => return Answer::No(why),
        }
    }
}

/// Whether this host sees the LUN in its full size.
fn sees(mount: &MountState, lun: &Wanted) -> Result<bool, String> {
    let entry = LunEntry { id: lun.id, blocks: lun.blocks, state: LUN_KNOWN, name: name_field(&lun.name), ..LunEntry::new_zeroed() };
    let Some(spec) = locate(&entry, &mount.options.more_luns).map_err(|e| e.to_string())? else { return Ok(false) };
    let disk = open(&spec).map_err(|e| e.to_string())?;
    let size = |rescan| disk.refresh_size(rescan, 0).unwrap_or(0);
    Ok(size(false) >= lun.blocks * BLOCK_U64 || size(true) >= lun.blocks * BLOCK_U64)
}
