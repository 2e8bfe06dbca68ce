//! The connected clients of `luna serve`, and the fenced ones.
//!
//! Each client name has a minimum incarnation; older incarnations are fenced. `fence NAME I` works in this order:
//!
//! 1. raise the minimum above `I` in memory,
//! 2. close the connections of that name up to `I`,
//! 3. store the minimum on disk; if this fails, reply with the error, and store it with the next fence,
//! 4. wait until the threads of these connections have ended,
//! 5. reply.
//!
//! So no request of a fenced client runs after the reply, also after a restart of the server. Connections are registered under the lock
//! that a fence holds, so none can slip through. A minimum never falls: a fence cannot be undone. A client without a name cannot be
//! fenced. A name without an incarnation has incarnation 0.
//!
//! The number of losses ([`crate::losses`]) is stored like a fence, as that of the client [`LOSSES`]: clients that have not connected since
//! must learn of a loss after a restart of the server, too.
//!
//! The fences are in a text file with lines `NAME MINIMUM`. It is replaced atomically: write the spare file `FILE.new`, sync it, exchange
//! the two, sync the directory. Both files always exist and have reserved space, because the disk may be full: the LUN is often a sparse
//! file beside them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use rustix::fs::{CWD, FallocateFlags, RenameFlags};

use luna_lun::wire::MAX_AHEAD;
use luna_lun::{LunError, Result, Stream};

/// Maximum bytes of a client name.
const NAME_MAX: usize = 64;
/// Maximum number of fenced names. No cluster has so many hosts.
const NAMES_MAX: usize = 65_536;
/// The entry with the number of losses.
const LOSSES: &str = ".losses";
/// Bytes that are reserved in the file of the fences and in the spare file: some 1500 fences.
const RESERVED: u64 = 64 << 10;

/// The identity that a client has sent. It is not verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) name: String,
    pub(crate) incarnation: u64,
}

impl Identity {
    /// Parses `NAME` or `NAME#INCARNATION`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (name, incarnation) = match text.split_once('#') {
            Some((name, incarnation)) => (name, incarnation.parse().ok()?),
            None => (text, 0),
        };
        valid_name(name).then(|| Self { name: name.to_owned(), incarnation })
    }
}

fn valid_name(name: &str) -> bool {
    (1..=NAME_MAX).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-'))
}

struct Client {
    identity: Option<Identity>,
    /// The client's number for this connection, so that a later connection can end it. 0: none.
    session: u64,
    stream: Arc<Stream>,
    /// See [`ClientGuard::cut`].
    cut: Arc<AtomicBool>,
}

#[derive(Default)]
struct State {
    /// Lowest incarnation that may connect, by client name.
    minimum: BTreeMap<String, u64>,
    /// `minimum` has fences that are not on disk yet.
    is_unsaved: bool,
    /// By connection number.
    clients: BTreeMap<u64, Client>,
    next: u64,
    /// The server is stopping.
    closed: bool,
    /// Simulated power failures and losses in progress: no client may connect.
    interruptions: u32,
}

impl State {
    /// Ends all connections. Running requests go on.
    fn cut_clients(&self) {
        for client in self.clients.values() {
            client.cut.store(true, Ordering::SeqCst);
            client.stream.shutdown();
        }
    }
}

/// The connected clients and the fences.
pub(crate) struct Registry {
    state: Mutex<State>,
    /// A client was removed.
    ended: Condvar,
    path: PathBuf,
    /// How long a fence waits for running requests. Then it fails with [`LunError::Busy`].
    drain: Duration,
}

/// A registered connection. Drop it only when none of its requests runs any more: a fence waits for that.
pub(crate) struct ClientGuard<'a> {
    registry: &'a Registry,
    id: u64,
    /// Set by a fence: this connection must not start another request.
    pub(crate) cut: Arc<AtomicBool>,
}

impl Drop for ClientGuard<'_> {
    fn drop(&mut self) {
        self.registry.state.lock().clients.remove(&self.id);
        self.registry.ended.notify_all();
    }
}

impl Registry {
    /// Reads the fences. With a damaged file the server does not start, because it could accept a fenced host.
    pub(crate) fn load(path: &Path, drain: Duration) -> Result<Self> {
        let text = match std::fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(error) => return Err(LunError::Refused(format!("{}: cannot read the fences: {error}", path.display()))),
        };
        let mut minimum = BTreeMap::new();
        for (number, line) in text.lines().enumerate() {
            let entry = line.split_once(' ').and_then(|(name, value)| Some((name, value.parse::<u64>().ok()?)));
            match entry {
                Some((name, value)) if valid_name(name) => minimum.insert(name.to_owned(), value),
                _ => {
                    let place = format!("{}: line {} is not a fence ('NAME MINIMUM')", path.display(), number + 1);
                    return Err(LunError::Refused(format!("{place}; repair the file; without it, fenced hosts could connect")));
                }
            };
        }
        let state = State { minimum, ..State::default() };
        Ok(Self { state: Mutex::new(state), ended: Condvar::new(), path: path.to_owned(), drain })
    }

    /// Reserves the space that later fences need.
    pub(crate) fn reserve_space(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        // if this fails, each later fence tries to store them all, so hosts that test the server learn of it
        state.is_unsaved = true;
        if !self.path.exists() {
            write_fences(&self.path, &state.minimum)?;
        }
        // twice: each file gets its space when it is written as the spare file
        self.save(&state.minimum)?;
        self.save(&state.minimum)?;
        state.is_unsaved = false;
        Ok(())
    }

    /// Registers a connection. The error is a text for the client.
    pub(crate) fn register(&self, identity: Option<Identity>, stream: &Arc<Stream>) -> std::result::Result<ClientGuard<'_>, String> {
        let mut state = self.state.lock();
        if state.closed || state.interruptions > 0 {
            return Err("the server is stopping".into());
        }
        if let Some(identity) = &identity {
            let minimum = state.minimum.get(&identity.name).copied().unwrap_or(0);
            if identity.incarnation < minimum {
                let name = &identity.name;
                let incarnation = identity.incarnation;
                return Err(format!("{name} incarnation {incarnation} is fenced; {minimum} or higher can connect"));
            }
        }
        state.next += 1;
        let id = state.next;
        let cut = Arc::new(AtomicBool::new(false));
        state.clients.insert(id, Client { identity, session: 0, stream: Arc::clone(stream), cut: Arc::clone(&cut) });
        Ok(ClientGuard { registry: self, id, cut })
    }

    /// Sets the identity of a registered connection. Fails if that identity is fenced; the error is a text for the client.
    pub(crate) fn set_identity(&self, client: &ClientGuard<'_>, identity: Identity) -> std::result::Result<(), String> {
        let mut state = self.state.lock();
        let minimum = state.minimum.get(&identity.name).copied().unwrap_or(0);
        if identity.incarnation < minimum {
            let name = &identity.name;
            let incarnation = identity.incarnation;
            return Err(format!("{name} incarnation {incarnation} is fenced; {minimum} or higher can connect"));
        }
        if let Some(entry) = state.clients.get_mut(&client.id) {
            entry.identity = Some(identity);
        }
        Ok(())
    }

    /// Sets the client's number for a connection, for [`Self::end_session`].
    pub(crate) fn set_session(&self, client: &ClientGuard<'_>, session: u64) {
        if let Some(entry) = self.state.lock().clients.get_mut(&client.id) {
            entry.session = session;
        }
    }

    /// Ends the connection with the number `session`. Requests that it has sent but that have not started are discarded. True: none of its
    /// requests runs any more. False: one still runs after `timeout`.
    pub(crate) fn end_session(&self, session: u64, timeout: Duration) -> bool {
        let until = Instant::now() + timeout;
        let mut state = self.state.lock();
        while let Some(client) = state.clients.values().find(|client| client.session == session && session != 0) {
            client.cut.store(true, Ordering::SeqCst);
            client.stream.shutdown();
            if self.ended.wait_until(&mut state, until).timed_out() {
                return false;
            }
        }
        true
    }

    /// Fences `name` up to and including `incarnation`. [`LunError::Busy`]: it can send no more requests, but an earlier one still runs.
    /// [`LunError::Refused`]: the fence cannot be stored, so it would end with the server. Until then the client can send no more requests.
    pub(crate) fn fence(&self, name: &str, incarnation: u64) -> Result<String> {
        if !valid_name(name) {
            return Err(LunError::Usage(format!("'{name}' is not a client name (1 to {NAME_MAX} of A-Z a-z 0-9 . _ -)")));
        }
        let mut state = self.state.lock();
        let known = state.minimum.get(name).copied().unwrap_or(0);
        let seen = state.clients.values().filter_map(|client| client.identity.as_ref()).filter(|who| who.name == name);
        let newest = seen.map(|who| who.incarnation).max().unwrap_or(0).max(known);
        let Some(minimum) = incarnation.checked_add(1).filter(|_| incarnation <= newest.saturating_add(MAX_AHEAD)) else {
            let text = format!("{name}: incarnation {incarnation} was not fenced: the newest known one is {newest}; check the number");
            return Err(LunError::Usage(text));
        };
        if known < minimum {
            if !state.minimum.contains_key(name) && state.minimum.len() >= NAMES_MAX {
                return Err(LunError::Refused(format!("more than {NAMES_MAX} fenced names")));
            }
            state.minimum.insert(name.to_owned(), minimum);
            state.is_unsaved = true;
        }
        let victim = |client: &Client| client.identity.as_ref().is_some_and(|who| who.name == name && who.incarnation <= incarnation);
        let victims: Vec<u64> = state.clients.iter().filter(|(_, client)| victim(client)).map(|(id, _)| *id).collect();
        for id in &victims {
            if let Some(client) = state.clients.get(id) {
                client.cut.store(true, Ordering::SeqCst);
                client.stream.shutdown();
            }
        }
        if state.is_unsaved {
            self.save(&state.minimum).map_err(|error| {
                tracing::error!(%error, name, incarnation, path = %self.path.display(), "cannot store a fence; it will be lost when this server exits");
                LunError::Refused(format!("cannot store the fence of {name} in {}: {error}", self.path.display()))
            })?;
            state.is_unsaved = false;
        }
        let deadline = Instant::now() + self.drain;
        while victims.iter().any(|id| state.clients.contains_key(id)) {
            if self.ended.wait_until(&mut state, deadline).timed_out() && victims.iter().any(|id| state.clients.contains_key(id)) {
                return Err(LunError::Busy(format!("{name}: a request still runs after {} s; fence again", self.drain.as_secs())));
            }
        }
        Ok(format!("ok fenced {name} {incarnation} drained {}", victims.len()))
    }

    fn save(&self, minimum: &BTreeMap<String, u64>) -> io::Result<()> {
        let mut spare = self.path.clone().into_os_string();
        spare.push(".new");
        let spare = PathBuf::from(spare);
        write_fences(&spare, minimum)?;
        // not every file system can exchange files, and the old one may be gone
        if rustix::fs::renameat_with(CWD, &spare, CWD, &self.path, RenameFlags::EXCHANGE).is_err() {
            std::fs::rename(&spare, &self.path)?;
        }
        let parent = match self.path.parent() {
            Some(parent) if !parent.is_empty() => parent,
            _ => Path::new("."),
        };
        File::open(parent)?.sync_all()
    }

    /// Closes all connections and accepts no new ones.
    pub(crate) fn cut_all(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        state.cut_clients();
    }

    /// Closes all connections, waits until none of their requests runs any more, and then runs
    /// `work`. No client can connect before it ends.
    pub(crate) fn without_clients<T>(&self, work: impl FnOnce() -> io::Result<T>) -> Result<T> {
        let mut state = self.state.lock();
        state.interruptions += 1;
        state.cut_clients();
        let deadline = Instant::now() + self.drain;
        let timed_out = |state: &mut _| self.ended.wait_until(state, deadline).timed_out();
        while !state.clients.is_empty() && !timed_out(&mut state) {}
        let done = if state.clients.is_empty() {
            work().map_err(|error| LunError::io("power cut", 0, error))
        } else {
            Err(LunError::Busy(format!("a request still runs after {} s", self.drain.as_secs())))
        };
        state.interruptions -= 1;
        done
    }

    /// How often the disk has lost completed writes.
    pub(crate) fn losses(&self) -> u64 {
        self.state.lock().minimum.get(LOSSES).copied().unwrap_or(0)
    }

    /// Counts a loss, closes all connections, and runs `work`. No client can connect before it ends. Does not wait for running requests: the
    /// caller is one.
    pub(crate) fn note_loss(&self, work: impl FnOnce()) {
        let mut state = self.state.lock();
        *state.minimum.entry(LOSSES.to_owned()).or_default() += 1;
        state.is_unsaved = true;
        state.interruptions += 1;
        state.cut_clients();
        drop(state);
        work();
        let mut state = self.state.lock();
        match self.save(&state.minimum) {
            Ok(()) => state.is_unsaved = false,
            Err(error) => {
                let path = self.path.display();
                let text = "cannot store that writes were lost; a host that connects only after a restart of this server will not learn it";
                tracing::error!(%path, %error, "{text}");
            }
        }
        state.interruptions -= 1;
    }

    /// One line per connection: number, name, incarnation.
    pub(crate) fn list(&self) -> String {
        let state = self.state.lock();
        let line = |(id, client): (&u64, &Client)| match &client.identity {
            Some(who) => format!("{id} {} {}\n", who.name, who.incarnation),
            None => format!("{id} - -\n"),
        };
        state.clients.iter().map(line).collect()
    }
}

/// Writes the fences to `path`, into the space that the file has, and reserves space for more.
fn write_fences(path: &Path, minimum: &BTreeMap<String, u64>) -> io::Result<()> {
    let text: String = minimum.iter().map(|(name, value)| format!("{name} {value}\n")).collect();
    // Truncating it would free its space, which a full disk does not give back. The text only grows, so an older one is not longer, except
    // after a crash.
    let mut file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    if file.metadata()?.len() > text.len() as u64 {
        file.set_len(text.len() as u64)?;
    }
    // not every file system can reserve space, and the fences themselves are written
    let _ = rustix::fs::fallocate(&file, FallocateFlags::KEEP_SIZE, 0, RESERVED);
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixStream;

    const DRAIN: Duration = Duration::from_mins(1);

    fn stream() -> Arc<Stream> {
        Arc::new(Stream::from(UnixStream::pair().unwrap().0))
    }

    fn parse(text: &str) -> Option<Identity> {
        Identity::parse(text)
    }

    #[test]
    fn a_fence_is_stored_and_the_minimum_never_falls() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let registry = Registry::load(&path, DRAIN).unwrap();
        drop(registry.register(parse("a#3"), &stream()).ok().unwrap());
        assert_eq!(registry.fence("a", 3).unwrap(), "ok fenced a 3 drained 0");
        registry.fence("a", 1).unwrap();
        for registry in [registry, Registry::load(&path, DRAIN).unwrap()] {
            assert!(registry.register(parse("a#3"), &stream()).is_err());
            assert!(registry.register(parse("a"), &stream()).is_err());
            assert!(registry.register(parse("a#4"), &stream()).is_ok());
            assert!(registry.register(parse("b#1"), &stream()).is_ok());
            let client = registry.register(None, &stream()).ok().unwrap();
            assert!(registry.set_identity(&client, parse("a#2").unwrap()).is_err());
        }
        std::fs::write(&path, "a x\n").unwrap();
        assert!(Registry::load(&path, DRAIN).is_err(), "the server does not start with a damaged file");
    }

    /// Regression test: the server rejected the fence and continued to serve the client.
    #[test]
    fn a_fence_that_cannot_be_stored_cuts_the_client_and_is_stored_later() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let spare = path.with_extension("new");
        let registry = Registry::load(&path, DRAIN).unwrap();
        let client = registry.register(parse("a#1"), &stream()).ok().unwrap();
        std::fs::create_dir(&spare).unwrap();
        for _ in 0..2 {
            let error = registry.fence("a", 1).unwrap_err().to_string();
            assert!(error.contains("cannot store the fence"), "{error}");
            assert!(client.cut.load(Ordering::SeqCst) && registry.register(parse("a#1"), &stream()).is_err());
        }
        std::fs::remove_dir(&spare).unwrap();
        drop(client);
        assert_eq!(registry.fence("a", 1).unwrap(), "ok fenced a 1 drained 0");
        assert!(Registry::load(&path, DRAIN).unwrap().register(parse("a#1"), &stream()).is_err(), "the fence is not on disk");
    }

    /// Regression test: one wrong number locked out a slot forever.
    #[test]
    fn an_implausible_incarnation_is_not_fenced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let registry = Registry::load(&path, DRAIN).unwrap();
        for high in [u64::MAX, u64::MAX - 1, MAX_AHEAD + 1] {
            std::assert_matches!(registry.fence("a", high), Err(LunError::Usage(_)));
        }
        let seen = registry.register(parse("a#5000"), &stream()).ok().unwrap();
        registry.fence("a", 4999).unwrap();
        drop(seen);
        registry.fence("a", 5000 + MAX_AHEAD / 2).unwrap();
        assert!(registry.register(parse("a#5600"), &stream()).is_ok());
    }

    #[test]
    fn a_fence_waits_for_running_requests() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let registry = Registry::load(&path, DRAIN).unwrap();
        let ended = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let older = registry.register(parse("v#1"), &stream()).ok().unwrap();
            let newer = registry.register(parse("v#2"), &stream()).ok().unwrap();
            let ended = &ended;
            scope.spawn(move || {
                while !older.cut.load(Ordering::SeqCst) {
                    std::thread::yield_now();
                }
                std::thread::sleep(Duration::from_millis(50));
                ended.store(true, Ordering::SeqCst);
                drop(older);
            });
            assert_eq!(registry.fence("v", 1).unwrap(), "ok fenced v 1 drained 1");
            assert!(ended.load(Ordering::SeqCst));
            assert!(!newer.cut.load(Ordering::SeqCst), "a newer incarnation stays connected");
        });
    }

    #[test]
    fn malformed_identities_are_rejected() {
        for bad in ["", "a b", "a/b", "a#", "a#x", "a#-1", &"x".repeat(65)] {
            assert!(parse(bad).is_none(), "{bad}");
        }
        assert_eq!(parse("host-a#7"), Some(Identity { name: "host-a".into(), incarnation: 7 }));
    }
}
