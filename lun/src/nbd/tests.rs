//! The client with a server of another project that is full, busy, or shutting down. The server here does what the test says.

use super::wire::{REPLY_BYTES, REQUEST_BYTES, Reply, Request, be32, be64, can, cmd, info, opt, rep};
use super::*;
use crate::{Durability, LeaseGate, LunError, boottime_ms};
use parking_lot::Mutex;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

const SIZE: u64 = 64 << 20;
const LIMIT: Duration = Duration::from_mins(1);

/// The address of a `luna serve`. Its crate is built on the library, whose types are not those of this test program.
pub(super) fn spec_of(server: &luna_serve::Server) -> LunSpec {
    server.spec().to_string().parse().unwrap()
}

/// What a client has sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sent {
    Option(u32),
    Request(u16, u16),
}

/// Reply to the option GO: the export has no forced writes.
const NO_FUA: u32 = 1;

/// The reply of the server: the type for an option, 0 for the usual one; the error number for a request. It may take its time.
type Script = Arc<dyn Fn(Sent) -> u32 + Send + Sync>;

struct Mock {
    spec: LunSpec,
    /// Everything that clients have sent.
    sent: Arc<Mutex<Vec<Sent>>>,
}

impl Mock {
    fn start(script: impl Fn(Sent) -> u32 + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let (script, sent): (Script, Arc<Mutex<Vec<Sent>>>) = (Arc::new(script), Arc::default());
        let log = Arc::clone(&sent);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (script, log) = (Arc::clone(&script), Arc::clone(&log));
                std::thread::spawn(move || {
                    let mut ask = |sent| {
                        log.lock().push(sent);
                        script(sent)
                    };
                    let _ = greet(&client, &mut ask).and_then(|goes_on| if goes_on { serve(&client, &mut ask) } else { Ok(()) });
                });
            }
        });
        Self { spec: LunSpec::Nbd { host: "127.0.0.1".into(), port, export: String::new() }, sent }
    }

    fn has_got(&self, sent: Sent) -> bool {
        let until = Instant::now() + LIMIT;
        while !self.sent.lock().contains(&sent) && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(5));
        }
        self.sent.lock().contains(&sent)
    }

    fn open(&self) -> Result<Lun> {
        let gate = LeaseGate::new();
        gate.open_until(boottime_ms() + 600_000);
        crate::open(&self.spec, &OpenOptions { gate: Some(gate), need_multi_conn: true, ..OpenOptions::default() })
    }
}

fn greet(mut client: &TcpStream, ask: &mut dyn FnMut(Sent) -> u32) -> io::Result<bool> {
    client.write_all(&[&wire::MAGIC_HELLO.to_be_bytes()[..], &wire::MAGIC_OPTION.to_be_bytes(), &[0, 3]].concat())?;
    client.read_exact(&mut [0; 4])?;
    loop {
        let mut head = [0; 16];
        client.read_exact(&mut head)?;
        assert_eq!(be64(&head, 0), wire::MAGIC_OPTION);
        let option = be32(&head, 8);
        client.read_exact(&mut vec![0; be32(&head, 12) as usize])?;
        let mut reply = |kind: u32, data: &[u8]| {
            let head = [option, kind, data.len() as u32].map(u32::to_be_bytes).concat();
            client.write_all(&[&wire::MAGIC_OPTION_REPLY.to_be_bytes()[..], &head, data].concat())
        };
        match (ask(Sent::Option(option)), option) {
            (kind @ (0 | NO_FUA), opt::GO) => {
                let flags = can::HAS_FLAGS | can::FLUSH | can::MULTI_CONN | if kind == 0 { can::FUA } else { 0 };
                reply(rep::INFO, &[&info::EXPORT.to_be_bytes()[..], &SIZE.to_be_bytes(), &flags.to_be_bytes()].concat())?;
                reply(rep::ACK, &[])?;
                return Ok(true);
            }
            (0, opt::ABORT) => return reply(rep::ACK, &[]).map(|()| false),
            (0, _) => reply(rep::ERR_UNSUP, &[])?,
            (kind, _) => reply(kind, &[])?,
        }
    }
}

fn serve(mut client: &TcpStream, ask: &mut dyn FnMut(Sent) -> u32) -> io::Result<()> {
    loop {
        let mut head = [0; REQUEST_BYTES];
        client.read_exact(&mut head)?;
        let request = Request::decode(&head).expect("a request");
        if request.command == cmd::WRITE {
            client.read_exact(&mut vec![0; request.len as usize])?;
        }
        let error = ask(Sent::Request(request.command, request.flags));
        if request.command == cmd::DISC {
            return Ok(());
        }
        let data = if request.command == cmd::READ && error == 0 { request.len as usize } else { 0 };
        let mut reply = vec![0; REPLY_BYTES + data];
        reply[..REPLY_BYTES].copy_from_slice(&Reply { error, handle: request.handle }.encode());
        client.write_all(&reply)?;
    }
}

/// Writes zeroes through the data queue.
fn write(lun: &Lun, offset: u64, len: usize, durability: Durability) -> Receiver<Result<()>> {
    let (done, answer) = channel();
    lun.queue.write(offset, &vec![0; len], durability, Box::new(move |result| drop(done.send(result))));
    answer
}

/// Waits for the result of a write, as a thread that reads `/dev/fuse`.
fn end(lun: &Lun, answer: &Receiver<Result<()>>) -> Result<()> {
    lun.queue.poll_completions(&|| false);
    answer.recv_timeout(LIMIT).expect("a write has not completed")
}

/// A server whose disk is busy reads no requests. The kernel would end a connection after 5 s if it kept bytes for which the server has no
/// room, and unflushed writes would count as lost.
#[test]
fn a_busy_server_gets_only_what_it_has_room_for() {
    let is_busy = Arc::new(AtomicBool::new(true));
    let wait = Arc::clone(&is_busy);
    let mock = Mock::start(move |sent| {
        while matches!(sent, Sent::Request(cmd::WRITE, _)) && wait.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(5));
        }
        0
    });
    let (target, first) = reconnect::Target::open(&mock.spec, &OpenOptions::default()).unwrap();
    let target = Arc::new(target);
    let disk = sync::NbdDisk::new(Arc::clone(&target), first).unwrap();
    let queue = Arc::new(connection::NbdQueue::new(target, None).unwrap());
    let lun = Lun { disk: Arc::new(disk), queue: Arc::clone(&queue) as _, reservation: None };
    std::thread::scope(|scope| {
        let all: Vec<_> = (0..32).map(|n| write(&lun, n << 20, 1 << 20, Durability::Plain)).collect();
        scope.spawn(|| lun.queue.poll_completions(&|| false));
        let long = scope.spawn(|| lun.disk.write_at(&vec![0; 8 << 20], 0, Durability::Plain));
        std::thread::sleep(Duration::from_millis(500));
        let connection = &queue.inner.connections[0];
        let (kept, unsent) = (connection.sending.lock().stream.unacknowledged(), connection.unsent.load(Ordering::SeqCst));
        is_busy.store(false, Ordering::SeqCst);
        assert_eq!(kept.unwrap(), 0, "the kernel keeps bytes for which the server has no room");
        assert!(unsent > 0 && all.iter().all(|answer| answer.recv_timeout(LIMIT).unwrap().is_ok()) && long.join().unwrap().is_ok());
    });
    assert!(lun.disk.flush().is_ok(), "no connection has ended");
}

/// A server may need minutes to store a large cache. With a new connection, the unflushed writes would count as lost.
#[test]
fn a_slow_server_keeps_its_connections() {
    let mock = Mock::start(|sent| {
        std::thread::sleep(Duration::from_millis(if matches!(sent, Sent::Request(cmd::WRITE | cmd::FLUSH, _)) { 200 } else { 0 }));
        0
    });
    let lun = crate::open(&mock.spec, &OpenOptions { request_timeout: Duration::from_millis(50), ..OpenOptions::default() }).unwrap();
    assert!(lun.disk.write_at(&[0; 4096], 0, Durability::Plain).is_ok() && end(&lun, &write(&lun, 0, 4096, Durability::Plain)).is_ok());
    assert!(lun.disk.flush().is_ok());
    assert_eq!(mock.sent.lock().iter().filter(|sent| **sent == Sent::Option(opt::GO)).count(), 2);
}

/// As after a broken connection, the client connects and sends the request again.
#[test]
fn a_server_that_shuts_down_comes_back() {
    let left = Arc::new(AtomicU32::new(0));
    let count = Arc::clone(&left);
    let mock = Mock::start(move |sent| {
        if matches!(sent, Sent::Option(opt::ABORT) | Sent::Request(cmd::DISC, _))
            || count.try_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1)).is_err()
        {
            return 0;
        }
        if matches!(sent, Sent::Option(_)) { rep::ERR_SHUTDOWN } else { wire::SHUTDOWN }
    });
    let lun = mock.open().unwrap();
    let (done, answer) = channel();
    left.store(4, Ordering::SeqCst);
    lun.queue.read(0, 4096, Box::new(move |data| done.send(data.is_ok()).unwrap()));
    lun.queue.poll_completions(&|| false);
    assert_eq!(answer.recv_timeout(LIMIT), Ok(true));
    left.store(4, Ordering::SeqCst);
    assert!(lun.disk.flush().is_ok() && lun.disk.read_at(&mut [0; 4096], 0).is_ok());
    assert_eq!(left.load(Ordering::SeqCst), 0);
}

/// The blocks of the cluster are not sent again. The next ones must still be possible, or the host would leave the volume.
#[test]
fn a_server_without_forced_writes_may_restart_between_a_write_and_its_flush() {
    let ends = AtomicBool::new(true);
    let mock = Mock::start(move |sent| match sent {
        Sent::Option(opt::GO) => NO_FUA,
        Sent::Request(cmd::FLUSH, _) if ends.swap(false, Ordering::SeqCst) => wire::SHUTDOWN,
        _ => 0,
    });
    let cluster = crate::open(&mock.spec, &OpenOptions { resend_ok: Some(Arc::new(|| false)), ..OpenOptions::default() }).unwrap();
    let write = || cluster.disk.write_at(&[0; 4096], 0, Durability::Fua);
    assert!(write().is_err(), "it may be lost");
    assert!(write().is_ok() && write().is_ok());
}

/// As after `kill -9`, hosts only wait, unless they have unflushed writes.
#[test]
#[ignore = "needs nbdkit: make test-unit"]
fn an_orderly_restart_of_nbdkit_fails_no_forced_write() {
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let dir = scratch.path();
    let (socket, file) = (dir.join("nbd.sock"), dir.join("disk"));
    std::fs::File::create(&file).unwrap().set_len(SIZE).unwrap();
    let start = || {
        let _ = std::fs::remove_file(&socket);
        std::process::Command::new("nbdkit").arg("-fU").args([&socket, std::path::Path::new("file"), &file]).spawn()
    };
    let Ok(mut server) = start() else { return luna_prerequisite::missing("nbdkit", luna_prerequisite::RUN_SETUP) };
    let spec = LunSpec::NbdUnix { socket: socket.clone(), export: String::new() };
    let lun = loop {
        match crate::open(&spec, &OpenOptions::default()) {
            Ok(lun) => break lun,
            Err(_) => std::thread::sleep(Duration::from_millis(10)),
        }
    };
    let (rounds, is_over) = (AtomicU32::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..4_u64)
            .map(|n| {
                let (lun, rounds, is_over) = (&lun, &rounds, &is_over);
                scope.spawn(move || {
                    while !is_over.load(Ordering::SeqCst) {
                        lun.disk.write_at(&vec![1; 1 << 20], n << 20, Durability::Fua)?;
                        end(lun, &write(lun, (n + 4) << 20, 1 << 20, Durability::Fua))?;
                        rounds.fetch_add(1, Ordering::SeqCst);
                    }
                    Ok(())
                })
            })
            .collect();
        let wait_for = |more| {
            let (wanted, until) = (rounds.load(Ordering::SeqCst) + more, Instant::now() + LIMIT);
            while rounds.load(Ordering::SeqCst) < wanted && Instant::now() < until {
                std::thread::sleep(Duration::from_millis(1));
            }
        };
        wait_for(20);
        let (pid, until) = (rustix::process::Pid::from_child(&server), Instant::now() + LIMIT);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        while server.try_wait().unwrap().is_none() && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(10));
        }
        let has_ended = server.try_wait().unwrap().is_some();
        server.kill().and_then(|()| server.wait()).unwrap();
        server = start().unwrap();
        wait_for(20);
        is_over.store(true, Ordering::SeqCst);
        let ended: Vec<Result<()>> = writers.into_iter().map(|writer| writer.join().unwrap()).collect();
        assert!(has_ended && ended.iter().all(Result::is_ok), "the server has ended: {has_ended}; {ended:?}");
    });
    assert!(lun.disk.flush().is_ok());
    server.kill().and_then(|()| server.wait()).unwrap();
}

/// A write without space waits, plain or forced, until the server has some.
#[test]
fn writes_wait_while_a_server_is_full() {
    let is_full = Arc::new(AtomicBool::new(true));
    let full = Arc::clone(&is_full);
    let mock = Mock::start(move |sent| if matches!(sent, Sent::Request(cmd::WRITE, _)) && full.load(Ordering::SeqCst) { 28 } else { 0 });
    let lun = mock.open().unwrap();
    std::thread::scope(|scope| {
        let all: Vec<_> = [Durability::Plain, Durability::Fua].map(|durability| write(&lun, 0, 4096, durability)).into();
        lun.queue.poll_completions(&|| false);
        let journal = scope.spawn(|| lun.disk.write_at(&[0; 4096], 0, Durability::Fua));
        std::thread::sleep(Duration::from_millis(400));
        let waits = lun.disk.is_full() && !journal.is_finished() && all.iter().all(|answer| answer.try_recv().is_err());
        is_full.store(false, Ordering::SeqCst);
        assert!(waits && journal.join().unwrap().is_ok() && all.iter().all(|answer| end(&lun, answer).is_ok()));
    });
    assert!(lun.disk.flush().is_ok());
}

/// The server has accepted data for which a thin disk below it has no space. It learns this when it flushes, perhaps as a part of a forced
/// write, and reports it once.
#[test]
fn a_cache_that_cannot_be_stored_is_no_lack_of_space() {
    for by_queue in [true, false] {
        let mock = Mock::start(|sent| if matches!(sent, Sent::Request(cmd::WRITE, cmd::FLAG_FUA)) { 28 } else { 0 });
        let lun = mock.open().unwrap();
        assert!(lun.disk.write_at(&[0; 4096], 4096, Durability::Plain).is_ok());
        let written =
            if by_queue { end(&lun, &write(&lun, 0, 4096, Durability::Fua)) } else { lun.disk.write_at(&[0; 4096], 0, Durability::Fua) };
        assert!(written.is_err_and(|e| !e.is_no_space()));
        assert!(lun.disk.flush().is_err(), "a flush confirms lost data");
    }
}

/// Space can come back between a forced write and its repetition. This must not look like a flush that has lost data.
#[test]
fn writes_to_a_full_server_are_forced_by_a_flush() {
    let is_full = Arc::new(AtomicBool::new(true));
    let full = Arc::clone(&is_full);
    let mock = Mock::start(move |sent| if matches!(sent, Sent::Request(cmd::WRITE, _)) && full.load(Ordering::SeqCst) { 28 } else { 0 });
    let lun = mock.open().unwrap();
    let plain = write(&lun, 0, 4096, Durability::Plain);
    lun.queue.poll_completions(&|| false);
    let forced = write(&lun, 4096, 4096, Durability::Fua);
    lun.queue.poll_completions(&|| false);
    std::thread::scope(|scope| {
        let journal = scope.spawn(|| lun.disk.write_at(&[0; 4096], 8192, Durability::Fua));
        std::thread::sleep(Duration::from_millis(50));
        is_full.store(false, Ordering::SeqCst);
        assert!(journal.join().unwrap().is_ok() && end(&lun, &plain).is_ok() && end(&lun, &forced).is_ok());
    });
    assert!(!mock.sent.lock().contains(&Sent::Request(cmd::WRITE, cmd::FLAG_FUA)));
    assert!(mock.has_got(Sent::Request(cmd::FLUSH, 0)) && lun.disk.flush().is_ok());
}

/// A block of the cluster that arrives late could replace a newer one.
#[test]
fn a_late_refusal_repeats_no_write_of_the_cluster() {
    let mock = Mock::start(|sent| {
        let is_forced = sent == Sent::Request(cmd::WRITE, cmd::FLAG_FUA);
        std::thread::sleep(if is_forced { reconnect::MAX_WAIT + Duration::from_millis(50) } else { Duration::ZERO });
        if is_forced { 28 } else { 0 }
    });
    let data = mock.open().unwrap();
    let cluster = crate::open(&mock.spec, &OpenOptions { resend_ok: Some(Arc::new(|| false)), ..OpenOptions::default() }).unwrap();
    assert!(cluster.disk.write_at(&[0; 4096], 0, Durability::Fua).is_err());
    assert!(!mock.sent.lock().contains(&Sent::Request(cmd::WRITE, 0)));
    assert!(data.disk.flush().is_err(), "the refusal may have been that of a flush");
}

#[test]
fn a_client_that_gives_up_says_so() {
    let mock = Mock::start(|sent| if sent == Sent::Option(opt::GO) { rep::ERR_UNKNOWN } else { 0 });
    assert!(matches!(mock.open(), Err(LunError::Refused(_))) && mock.has_got(Sent::Option(opt::ABORT)));
    let mock = Mock::start(|_| 0);
    assert!(fence::command(&mock.spec, "ping", LIMIT).unwrap().is_none() && mock.has_got(Sent::Option(opt::ABORT)));
    // the export is refused when the handshake is complete
    let other = OpenOptions { identity: Some(Arc::new(([1; 16], [2; 16]).into())), ..OpenOptions::default() };
    assert!(crate::open(&mock.spec, &other).is_err() && mock.has_got(Sent::Request(cmd::DISC, 0)));
}

/// `qemu-storage-daemon` lets clients above its limit wait.
#[test]
fn a_handshake_without_an_answer_names_the_limits_of_servers() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let spec = LunSpec::Nbd { host: "127.0.0.1".into(), port: silent.local_addr().unwrap().port(), export: String::new() };
    let error = crate::open(&spec, &OpenOptions { connect_timeout: Duration::from_millis(50), ..OpenOptions::default() });
    let text = error.err().map_or_default(|e| e.to_string());
    assert!(["--shared=0", "max-connections=0"].iter().all(|word| text.contains(word)), "{text}");
}
