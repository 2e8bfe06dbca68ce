//! Asks a host when its last heartbeat reached its LUN, which shows whether another LUN is a copy (`luna_cluster::origin`).
//!
//! Question and answer travel in the handshake, in the field `received` of each [`Hello`], which has no other use for a caller without a
//! slot. The answer 0 means that the host does not tell.
//!
//! Invariant: no frame is sent, so nothing reaches the membership core or the lock manager of the other host.

use crate::links::noise::{self, Keys};
use crate::links::peers::NO_SLOT;
use crate::links::wire::{Hello, WIRE_VERSION};
use luna_cluster::origin::Answer;
use luna_format::Slot;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// The value of [`Hello::received`] that asks the question.
const QUESTION: u64 = u64::MAX;
/// Time limit for connecting, and for each read and write.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a caller asks the question.
pub(crate) fn is_asked(caller: &Hello) -> bool {
    caller.slot == NO_SLOT && caller.received == QUESTION
}

/// Asks the host of this volume that listens at `address`, and is expected in `slot`. `None`: no such host answers.
pub(crate) fn ask(keys: &Keys, address: SocketAddr, slot: Slot) -> Option<Answer> {
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT).ok()?;
    stream.set_read_timeout(Some(TIMEOUT)).ok()?;
    stream.set_write_timeout(Some(TIMEOUT)).ok()?;
    let hello = Hello { version: WIRE_VERSION, volume: keys.volume(), slot: NO_SLOT, incarnation: 0, to_slot: slot, received: QUESTION };
    // Any host that knows the secret counts: on a copy, the key of a host that has mounted again is not in the heartbeats.
    let theirs = noise::dial(keys, &mut stream, &hello, |_, _| Ok(())).ok()?.theirs;
    Some(Answer { slot: theirs.slot, incarnation: theirs.incarnation, written_ms: Some(theirs.received).filter(|ms| *ms > 0) })
}
