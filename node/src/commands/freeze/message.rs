//! The messages of a freeze.

use super::error::FreezeError;
use crate::links::exchange::Exchange;
use crate::state::MountState;
use crate::state::freeze::Step;
use luna_format::{Epoch, Slot};
use serde::{Deserialize, Serialize};

/// What every request says about its freeze.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Terms {
    /// A random number.
    pub(super) id: u64,
    /// The longest time for which writers may wait.
    pub(super) limit_ms: u64,
    /// The record that last changed the members, as the initiator knows it.
    pub(super) view_epoch: Epoch,
}

/// The order of the variants is part of the wire format.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Message {
    Request {
        terms: Terms,
        step: Step,
    },
    /// A host that thaws by itself sends the reply to [`Step::Thaw`] without a request. An error names its host.
    Reply {
        id: u64,
        step: Step,
        result: Result<(), String>,
    },
}

pub(super) fn is_this_host(mount: &MountState, slot: Slot) -> bool {
    mount.member_id.get().is_some_and(|(own_slot, _)| *own_slot == slot)
}

/// Sends a message to another host.
pub(super) fn send(mount: &MountState, to: Slot, message: &Message) {
    mount.peers.send(to, Exchange::Freeze.encode(message));
}

/// Replies to the initiator, which may be this host.
pub(super) fn reply(mount: &MountState, to: Slot, id: u64, step: Step, result: Result<(), FreezeError>) {
    let result = result.map_err(|error| error.to_string());
    if is_this_host(mount, to) { record_reply(mount, to, id, step, result) } else { send(mount, to, &Message::Reply { id, step, result }) }
}

/// Passes a reply to the thread that waits for it, if there still is one.
pub(super) fn record_reply(mount: &MountState, from: Slot, id: u64, step: Step, result: Result<(), String>) {
    if let Some(replies) = mount.freezes.replies.lock().get_mut(&id) {
        replies.answered.insert((from, step));
        replies.failure = replies.failure.take().or(result.err());
    }
    mount.freezes.reply_arrived.notify_all();
}
