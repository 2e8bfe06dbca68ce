//! Has the space and the fragmentation of an image counted by the host that writes it, and therefore already holds its lock.
//!
//! Invariant: this is only an optimization. Without an answer, the asking host counts by itself, and reports any error.

use crate::links::exchange::Exchange;
use crate::state::MountState;
use luna_format::{Ino, Slot};
use serde::{Deserialize, Serialize};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// A count may first wait 30 s for the deletion of a snapshot.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(40);
const LINK_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Counts that run at the same time for other hosts. That is one for every other host of a full cluster.
const MAX_COUNTS: usize = 64;

/// The order of the variants is part of the wire format.
#[derive(Serialize, Deserialize)]
enum Message {
    Question { number: u64, file: Ino, name: Vec<u8> },
    Answer { number: u64, value: Option<Vec<u8>> },
}

/// The value of the attribute `name` of `file`, as the host in the slot `writer` computes it.
pub(crate) fn ask(mount: &MountState, writer: Slot, file: Ino, name: &[u8]) -> Option<Vec<u8>> {
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let may_answer = || mount.peers.is_up(writer) && !mount.is_leaving() && Instant::now() < deadline;
    if !may_answer() {
        return None;
    }
    let number = fastrand::u64(..);
    let (sender, receiver) = mpsc::channel();
    mount.inquiries.reports.lock().insert(number, sender);
    send(mount, writer, &Message::Question { number, file, name: name.to_vec() });
    let mut answer = None;
    while answer.is_none() && may_answer() {
        answer = receiver.recv_timeout(LINK_CHECK_INTERVAL).ok();
    }
    mount.inquiries.reports.lock().remove(&number);
    answer?
}

fn send(mount: &MountState, to: Slot, message: &Message) {
    mount.peers.send(to, Exchange::WriterReport.encode(message));
}

/// Handles a message from another host without blocking.
pub(crate) fn receive(mount: &Arc<MountState>, from: Slot, message: &[u8]) {
    match postcard::from_bytes(message) {
        Ok(Message::Question { number, file, name }) => answer(mount, from, number, file, name),
        Ok(Message::Answer { number, value }) => {
            if let Some(waiter) = mount.inquiries.reports.lock().get(&number) {
                let _ = waiter.send(value);
            }
        }
        // A later release may have more messages.
        Err(_) => {}
    }
}

fn answer(mount: &Arc<MountState>, to: Slot, number: u64, file: Ino, name: Vec<u8>) {
    let state = Arc::clone(mount);
    let running = Arc::clone(&mount.inquiries.running_counts);
    let has_room = Arc::strong_count(&running) - 1 <= MAX_COUNTS;
    let count = move || {
        let value = state.fs().and_then(|fs| fs.snapshots().report_for_peer(file, &name));
        drop(running);
        send(&state, to, &Message::Answer { number, value });
    };
    // Without the lease, these threads would pile up.
    let can_count = has_room && mount.host.gate().is_open() && !mount.is_leaving();
    if !can_count || luna_sys::threads::spawn("luna-count", count).is_err() {
        send(mount, to, &Message::Answer { number, value: None });
    }
}
