//! Fencing at a `qemu-storage-daemon`: each incarnation has its own NBD export, and deleting this export fences it.
//!
//! The daemon's control socket speaks QMP: one JSON object per line; first a greeting, then replies with the `id` of their command, and
//! events in between. After JOIN a host adds the export `luna-VOLUME-sSLOT-iINCARNATION` for the same block node as the LUN's export, and
//! opens its connections there. `block-export-del` with `mode: hard` disconnects the clients of an export. `BLOCK_EXPORT_DELETED` reports
//! that none of their requests is in flight any more. An incarnation is never used twice, so a deleted export is never needed again.
//!
//! Invariant: [`FenceOutcome::Fenced`] is returned only after all exports of the slot up to this incarnation are deleted.

use crate::fencing::error::{ExportError, TargetError};
use crate::fencing::target::FenceTarget;
use luna_control::qmp::{Client, QmpError};
use luna_format::{Incarnation, Slot};
use luna_lun::{FenceOutcome, LunSpec};
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType, sockopt};
use serde_json::{Value, json};
use std::io;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Time limit for one command, and for the last request of a deleted export.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The exports of one volume at a `qemu-storage-daemon`.
#[derive(Debug)]
pub struct Exports {
    socket: PathBuf,
    /// The LUN given to `luna mount`.
    lun: LunSpec,
    /// Part of the names of the exports, which tells volumes apart.
    volume: String,
    timeout: Duration,
    /// This mount has had an export. If none is left, it was fenced, and adding one would undo that.
    has_entered: AtomicBool,
}

impl Exports {
    /// `socket`: the QMP socket. `lun`: the LUN given to `luna mount`. `volume`: part of the names of the exports.
    pub fn new(socket: PathBuf, lun: LunSpec, volume: String) -> Self {
        Self { socket, lun, volume, timeout: TIMEOUT, has_entered: AtomicBool::new(false) }
    }

    /// Name and id of the export of an incarnation.
    pub fn name(&self, slot: Slot, incarnation: Incarnation) -> String {
        format!("luna-{}-s{slot}-i{incarnation}", self.volume)
    }

    /// Adds the export of an incarnation. It uses the same block node as the export `lun`.
    fn add(&self, lun: &str, slot: Slot, incarnation: Incarnation) -> Result<(), ExportError> {
        let mut c = self.start_session(self.connect().map_err(QmpError::from)?)?;
        let all = c.exports()?;
        let node = find_node(&all, lun).ok_or_else(|| ExportError::AmbiguousNode(lun.into()))?;
        let name = self.name(slot, incarnation);
        let has_entered = self.has_entered.load(Ordering::SeqCst);
        // During a restart, the successor first uses the export of its predecessor. Any other export of this name leads to another LUN.
        if all.iter().any(|export| export.id == name && !export.shutting_down) {
            return if has_entered { Ok(()) } else { Err(ExportError::NameInUse(name)) };
        }
        // A QMP socket serves one client at a time, so no host can fence between this check and the next command.
        let is_predecessor = |id: &str| self.incarnation_of(slot, id).is_some_and(|earlier| earlier < incarnation);
        if has_entered && !all.iter().any(|export| is_predecessor(&export.id) && !export.shutting_down) {
            return Err(ExportError::Fenced);
        }
        c.execute("block-export-add", &json!({ "type": "nbd", "id": name, "name": name, "node-name": node, "writable": true })).map(drop)
    }

    /// Deletes the exports of the slot up to `incarnation`, and waits until none of their requests is in flight.
    fn delete(&self, mut c: Connection, slot: Slot, incarnation: Incarnation) -> Result<(), ExportError> {
        let of = |id: &str| self.incarnation_of(slot, id).is_some_and(|i| i <= incarnation);
        for export in c.exports()?.iter().filter(|e| of(&e.id)) {
            if !export.shutting_down {
                // ignore the error if another host has just deleted it
                let deleted = c.execute("block-export-del", &json!({ "id": export.id, "mode": "hard" }));
                if let Err(e) = deleted
                    && c.exports()?.iter().any(|x| x.id == export.id && !x.shutting_down)
                {
                    return Err(e);
                }
            }
            c.wait_deleted(&export.id)?;
        }
        Ok(())
    }

    fn incarnation_of(&self, slot: Slot, id: &str) -> Option<Incarnation> {
        id.strip_prefix(&format!("luna-{}-s{slot}-i", self.volume))?.parse().ok()
    }

    fn error(&self, source: ExportError) -> TargetError {
        TargetError::StorageDaemon { socket: self.socket.clone(), source }
    }

    /// Also ends if the daemon accepts no connection: its queue may be full.
    fn connect(&self) -> io::Result<UnixStream> {
        let socket = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, Some(self.timeout))?;
        net::connect(&socket, &SocketAddrUnix::new(&self.socket)?)?;
        Ok(socket.into())
    }

    fn start_session(&self, stream: UnixStream) -> Result<Connection, ExportError> {
        Ok(Connection { client: Client::negotiate(stream, self.timeout)?, timeout: self.timeout, deleted: Vec::new() })
    }
}

impl FenceTarget for Exports {
    /// Adds the export of this incarnation.
    fn enter(&self, slot: Slot, incarnation: Incarnation) -> Result<(LunSpec, Option<String>), TargetError> {
        let mut spec = self.lun.clone();
        let (LunSpec::Nbd { export, .. } | LunSpec::NbdUnix { export, .. }) = &mut spec else {
            return Err(TargetError::NotNbd);
        };
        self.add(export, slot, incarnation).map_err(|source| self.error(source))?;
        self.has_entered.store(true, Ordering::SeqCst);
        *export = self.name(slot, incarnation);
        Ok((spec, None))
    }

    fn inherit(&self) {
        self.has_entered.store(true, Ordering::SeqCst);
    }

    /// The daemon can fence, because each host has added its export there. It replies to no command while it waits for a request that hangs.
    /// So an error means that a request may still run. But if no process listens at the socket, no repetition will help.
    fn fence(&self, slot: Slot, incarnation: Incarnation, _key: u64) -> FenceOutcome {
        let deleted = match self.connect() {
            Ok(stream) => self.start_session(stream).and_then(|c| self.delete(c, slot, incarnation)),
            Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
                return FenceOutcome::CannotFence(self.error(ExportError::NotRunning(e)).to_string());
            }
            Err(e) => Err(QmpError::from(e).into()),
        };
        deleted.map_or_else(|source| FenceOutcome::MayStillRun(self.error(source).to_string()), |()| FenceOutcome::Fenced)
    }

    fn excludes_lease(&self) -> bool {
        true
    }

    fn leave(&self, slot: Slot, incarnation: Incarnation) {
        // If this mount was refused, an export of its name belongs to another one.
        if !self.has_entered.load(Ordering::SeqCst) {
            return;
        }
        if let FenceOutcome::CannotFence(e) | FenceOutcome::MayStillRun(e) = self.fence(slot, incarnation, 0) {
            tracing::warn!(error = e, "cannot delete the NBD export of this host; the next mount in this slot deletes it");
        }
    }
}

/// The block node of the export with the id `lun`, or the only exported node.
fn find_node(all: &[Export], lun: &str) -> Option<String> {
    if let Some(e) = all.iter().find(|e| e.id == lun) {
        return Some(e.node.clone());
    }
    let first = all.first()?;
    all.iter().all(|e| e.node == first.node).then(|| first.node.clone())
}

struct Export {
    id: String,
    node: String,
    shutting_down: bool,
}

struct Connection {
    client: Client,
    timeout: Duration,
    /// Ids of the exports whose deletion was reported.
    deleted: Vec<String>,
}

impl Connection {
    fn execute(&mut self, command: &str, arguments: &Value) -> Result<Value, ExportError> {
        let note_deletion = |event: &Value| {
            if event["event"] == "BLOCK_EXPORT_DELETED" {
                self.deleted.extend(event["data"]["id"].as_str().map(str::to_owned));
            }
        };
        Ok(self.client.execute_with_events(command, arguments, note_deletion)?)
    }

    fn exports(&mut self) -> Result<Vec<Export>, ExportError> {
        let all = self.execute("query-block-exports", &json!({}))?;
        let text = |v: &Value| v.as_str().unwrap_or_default().to_owned();
        let one = |v: &Value| Export {
            id: text(&v["id"]),
            node: text(&v["node-name"]),
            shutting_down: v["shutting-down"].as_bool().unwrap_or(false),
        };
        // an empty list would mean that all exports are deleted
        let all = all.as_array().ok_or(ExportError::NotAList)?;
        Ok(all.iter().map(one).collect())
    }

    /// Waits until the export is deleted: by its event, or by the list of exports if the event came before this connection existed.
    fn wait_deleted(&mut self, id: &str) -> Result<(), ExportError> {
        let until = Instant::now() + self.timeout;
        while !self.deleted.iter().any(|d| d == id) {
            if !self.exports()?.iter().any(|e| e.id == id) {
                return Ok(());
            }
            if Instant::now() >= until {
                return Err(ExportError::InFlight { id: id.into(), timeout: self.timeout });
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader, Write};
    use std::os::unix::net::UnixListener;
    use std::path::Path;
    use std::sync::Arc;

    fn exports(socket: &Path) -> Exports {
        let lun = LunSpec::NbdUnix { socket: "/n".into(), export: "lun".into() };
        Exports { timeout: Duration::from_millis(50), ..Exports::new(socket.into(), lun, "00aa".into()) }
    }

    /// A daemon that answers each command with `reply`.
    fn replies(stream: &UnixStream, reply: &Value) -> std::io::Result<()> {
        (&*stream).write_all(b"{\"QMP\": {}}\n")?;
        for line in BufReader::new(stream).lines() {
            let asked: Value = serde_json::from_str(&line?)?;
            (&*stream).write_all(format!("{}\n", json!({ "id": asked["id"], "return": reply })).as_bytes())?;
        }
        Ok(())
    }

    /// A fake daemon with one export, which exists while `hangs` is true: a request of its client does not end.
    fn daemon(stream: &UnixStream, hangs: &AtomicBool) -> std::io::Result<()> {
        (&*stream).write_all(b"{\"QMP\": {}}\n")?;
        for line in BufReader::new(stream).lines() {
            let asked: Value = serde_json::from_str(&line?)?;
            let there = asked["execute"] == "query-block-exports" && hangs.load(Ordering::SeqCst);
            let export = json!({ "id": "luna-00aa-s3-i1", "node-name": "disk", "shutting-down": true });
            let answer = json!({ "id": asked["id"], "return": if there { vec![export] } else { vec![] } });
            (&*stream).write_all(format!("{answer}\n").as_bytes())?;
        }
        Ok(())
    }

    #[test]
    fn an_export_with_a_hanging_request_is_not_fenced() {
        let scratch = tempfile::tempdir().expect("a temporary directory");
        let dir = scratch.path();
        let (socket, mute) = (dir.join("qmp"), dir.join("mute"));
        assert!(matches!(exports(&socket).fence(3, 1, 0), FenceOutcome::CannotFence(_)), "no such socket");
        let (listener, _mute) = (UnixListener::bind(&socket).unwrap(), UnixListener::bind(&mute).unwrap());
        let hangs = Arc::new(AtomicBool::new(true));
        let hanging = Arc::clone(&hangs);
        std::thread::spawn(move || listener.incoming().flatten().for_each(|s| drop(daemon(&s, &hanging))));
        let answer = exports(&socket).fence(3, 1, 0);
        assert!(matches!(&answer, FenceOutcome::MayStillRun(why) if why.contains("in flight")), "{answer:?}");
        assert!(
            matches!(exports(&mute).fence(3, 1, 0), FenceOutcome::MayStillRun(_)),
            "a daemon that does not reply may wait for a request"
        );
        let odd = UnixListener::bind(dir.join("odd")).unwrap();
        std::thread::spawn(move || odd.incoming().flatten().for_each(|s| drop(replies(&s, &json!({})))));
        let answer = exports(&dir.join("odd")).fence(3, 1, 0);
        assert!(matches!(&answer, FenceOutcome::MayStillRun(why) if why.contains("not a list")), "{answer:?}");
        hangs.store(false, Ordering::SeqCst);
        assert_eq!(exports(&socket).fence(3, 1, 0), FenceOutcome::Fenced);
    }

    /// Regression test: a daemon that accepted no connection stopped the fencing thread for ever.
    #[test]
    fn a_daemon_that_accepts_nothing_costs_limited_time() {
        let scratch = tempfile::tempdir().expect("a temporary directory");
        let path = scratch.path().join("qmp");
        let socket = net::socket(AddressFamily::UNIX, SocketType::STREAM, None).unwrap();
        net::bind(&socket, &SocketAddrUnix::new(&path).unwrap()).unwrap();
        net::listen(&socket, 0).unwrap();
        for _ in 0..3 {
            let answer = exports(&path).fence(3, 1, 0);
            assert!(matches!(&answer, FenceOutcome::MayStillRun(why) if why.contains("no answer")), "{answer:?}");
        }
        drop(socket);
        let answer = exports(&path).fence(3, 1, 0);
        assert!(matches!(&answer, FenceOutcome::CannotFence(why) if why.contains("no process listens")), "{answer:?}");
    }

    #[test]
    fn export_names_contain_slot_and_incarnation() {
        let x = exports(Path::new("/q"));
        assert_eq!(x.name(3, 12), "luna-00aa-s3-i12");
        assert_eq!(x.incarnation_of(3, "luna-00aa-s3-i12"), Some(12));
        for other in ["luna-00aa-s33-i12", "luna-00ab-s3-i12", "luna-00aa-s3-i", "luna-00aa-s3-i12x", "00aa-s3-i12", "lun"] {
            assert_eq!(x.incarnation_of(3, other), None, "{other}");
        }
    }

    #[test]
    fn the_node_of_the_lun_is_found_only_if_unambiguous() {
        let e = |id: &str, node: &str| Export { id: id.into(), node: node.into(), shutting_down: false };
        assert_eq!(find_node(&[e("lun", "a"), e("other", "b")], "lun").as_deref(), Some("a"));
        assert_eq!(find_node(&[e("x", "a"), e("y", "a")], "lun").as_deref(), Some("a"));
        assert_eq!(find_node(&[e("x", "a"), e("y", "b")], "lun"), None);
        assert_eq!(find_node(&[], "lun"), None);
    }
}
