//! Tells `luna umount` whether this host has left the cluster.
//!
//! The command asks before the unmount, over the control socket, and gets the answer over the same connection when the daemon has left or
//! given up. If the connection ends without an answer, the daemon has failed.

use luna_control::reply::{self, Leaving};
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};

/// The end of the membership of this host.
#[derive(Debug, Default)]
pub(crate) struct Departure {
    begun: AtomicBool,
    waiting: Mutex<Waiting>,
}

#[derive(Debug, Default)]
struct Waiting {
    /// Commands that want to know how it ends.
    clients: Vec<UnixStream>,
    /// How it has ended.
    answer: Option<Leaving>,
}

impl Departure {
    /// This host begins to leave: long work in the background must end.
    pub(crate) fn begin(&self) {
        self.begun.store(true, Ordering::Release);
    }

    /// Whether `luna umount` is waiting.
    pub(crate) fn is_awaited(&self) -> bool {
        self.waiting.lock().clients.iter().any(is_open)
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.begun.load(Ordering::Acquire)
    }

    /// `client` gets the answer later. `had_stopped`: this host already uses the volume no more.
    pub(crate) fn ask(&self, client: &UnixStream, had_stopped: bool) {
        let Ok(stream) = client.try_clone() else { return };
        let mut waiting = self.waiting.lock();
        // a volume in use can be asked to go again and again
        waiting.clients.retain(is_open);
        if !say(&stream, &Leaving::Waits { waits: true, stopped: had_stopped }) {
            return;
        }
        match &waiting.answer {
            // umount(8) was faster
            Some(answer) => _ = say(&stream, answer),
            None => waiting.clients.push(stream),
        }
    }

    /// `result`: why this host could not leave. `lost_bytes`: data of programs that it could not write.
    pub(crate) fn tell(&self, result: Result<(), &str>, lost_bytes: u64) {
        let answer = Leaving::Ended { left: result.is_ok(), why: result.err().map(str::to_owned), lost_bytes };
        let mut waiting = self.waiting.lock();
        waiting.clients.drain(..).for_each(|client| _ = say(&client, &answer));
        waiting.answer = Some(answer);
    }
}

fn say(mut client: &UnixStream, answer: &Leaving) -> bool {
    client.write_all(reply::success(answer).as_bytes()).is_ok()
}

/// Whether the other end still waits. If it has gone without reading its first answer, the error is another one.
fn is_open(client: &UnixStream) -> bool {
    recv(client, &mut [0_u8; 1], RecvFlags::DONTWAIT | RecvFlags::PEEK).err() == Some(Errno::AGAIN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::io::Read;

    #[test]
    fn all_that_still_wait_get_the_answer() {
        let departure = Departure::default();
        let (mut first, second) = UnixStream::pair().expect("sockets");
        departure.ask(&second, false);
        drop(second);
        let (gone, fourth) = UnixStream::pair().expect("sockets");
        departure.ask(&fourth, true);
        drop((gone, fourth));
        let (mut last, sixth) = UnixStream::pair().expect("sockets");
        departure.ask(&sixth, true);
        drop(sixth);
        assert_eq!(departure.waiting.lock().clients.len(), 2, "one has gone");
        departure.tell(Err("no reply"), 7);
        let (mut late, eighth) = UnixStream::pair().expect("sockets");
        departure.ask(&eighth, false);
        drop(eighth);
        for (stream, stopped) in [(&mut first, false), (&mut last, true), (&mut late, false)] {
            let mut text = String::new();
            stream.read_to_string(&mut text).expect("the answer");
            let lines: Vec<serde_json::Value> = text.lines().map(|l| serde_json::from_str(l).expect("JSON")).collect();
            assert_eq!(lines, [json!({ "waits": true, "stopped": stopped }), json!({ "left": false, "why": "no reply", "lost_bytes": 7 })]);
        }
    }
}
