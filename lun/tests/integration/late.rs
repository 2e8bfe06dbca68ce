//! When a connection breaks, its writes are sent again over a new one. The first copy of a write may still arrive at the server later. It
//! must not replace newer data.
#![allow(clippy::unwrap_used, reason = "a failed step is a failed test")]
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use luna_lun::{Durability, Lun, LunSpec, OpenOptions};
use luna_serve::{Listen, ServeOptions};

/// Bytes of a write request for one block: header and payload.
const WRITE: usize = 28 + 4096;

/// A proxy between clients and a server. After `breaks` is set, it keeps the next write and the connection to the server, and closes the
/// connection to the client.
struct Proxy {
    breaks: Arc<AtomicBool>,
    kept: Receiver<(UnixStream, Vec<u8>)>,
    /// The writes that were sent to the server, in order: first byte of the payload.
    order: Arc<Mutex<Vec<u8>>>,
}

impl Proxy {
    fn start(from: &Path, to: &Path) -> Self {
        let (listener, to) = (UnixListener::bind(from).unwrap(), to.to_owned());
        let (breaks, order, (sender, kept)) = (Arc::new(AtomicBool::new(false)), Arc::<Mutex<Vec<u8>>>::default(), channel());
        let (is_broken, log) = (Arc::clone(&breaks), Arc::clone(&order));
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let server = UnixStream::connect(&to).unwrap();
                let (mut replies, mut back) = (server.try_clone().unwrap(), client.try_clone().unwrap());
                std::thread::spawn(move || std::io::copy(&mut replies, &mut back));
                let (is_broken, log, sender) = (Arc::clone(&is_broken), Arc::clone(&log), sender.clone());
                std::thread::spawn(move || forward(client, server, &is_broken, &log, &sender));
            }
        });
        Self { breaks, kept, order }
    }

    /// Sends the kept write to the server. Returns when the server has executed it or closed the connection.
    fn deliver_late(&self, (mut server, bytes): (UnixStream, Vec<u8>)) {
        self.order.lock().unwrap().push(bytes[28]);
        let _ = server.write_all(&bytes);
        let _ = server.shutdown(std::net::Shutdown::Write);
        let _ = server.read_to_end(&mut Vec::new());
    }
}

fn forward(
    mut client: UnixStream,
    mut server: UnixStream,
    is_broken: &AtomicBool,
    log: &Mutex<Vec<u8>>,
    kept: &Sender<(UnixStream, Vec<u8>)>,
) {
    let mut bytes = vec![0; 1 << 20];
    while let Ok(mut count @ 1..) = client.read(&mut bytes) {
        let is_write = count >= 28 && bytes[..4] == 0x2560_9513_u32.to_be_bytes() && bytes[6..8] == [0, 1];
        while is_write && count < WRITE {
            count += client.read(&mut bytes[count..]).unwrap();
        }
        if is_write && is_broken.swap(false, Ordering::SeqCst) {
            client.shutdown(std::net::Shutdown::Both).unwrap();
            kept.send((server, bytes[..count].to_vec())).unwrap();
            return;
        }
        if is_write {
            log.lock().unwrap().push(bytes[28]);
        }
        if server.write_all(&bytes[..count]).is_err() {
            break;
        }
    }
    let _ = server.shutdown(std::net::Shutdown::Both);
}

/// Writes a block through the data queue or the synchronous interface, and waits.
fn write(lun: &Lun, by_queue: bool, byte: u8) {
    if !by_queue {
        return lun.disk.write_at(&[byte; 4096], 0, Durability::Plain).unwrap();
    }
    let (sender, done) = channel();
    lun.queue.write(0, &[byte; 4096], Durability::Plain, Box::new(move |result| sender.send(result).unwrap()));
    lun.queue.poll_completions(&|| false);
    done.recv().unwrap().unwrap();
}

fn scratch(name: &str) -> PathBuf {
    let dir = tempfile::TempDir::with_prefix(format!("luna-late-{name}-")).expect("a temporary directory").keep();
    std::fs::File::create(dir.join("disk")).unwrap().set_len(1 << 20).unwrap();
    dir
}

fn open(dir: &Path) -> Lun {
    let spec = LunSpec::NbdUnix { socket: dir.join("proxy"), export: String::new() };
    luna_lun::open(&spec, &OpenOptions::default()).unwrap()
}

#[test]
fn luna_serve_ends_the_broken_connection_first() {
    for by_queue in [true, false] {
        let dir = scratch(if by_queue { "queue" } else { "disk" });
        let _server = luna_serve::start(ServeOptions::new(dir.join("disk"), Listen::Unix(dir.join("nbd")))).unwrap();
        let proxy = Proxy::start(&dir.join("proxy"), &dir.join("nbd"));
        let lun = open(&dir);
        write(&lun, by_queue, 1);
        proxy.breaks.store(true, Ordering::SeqCst);
        write(&lun, by_queue, 2);
        write(&lun, by_queue, 3);
        proxy.deliver_late(proxy.kept.recv().unwrap());
        assert_eq!(*proxy.order.lock().unwrap(), [1, 2, 3, 2], "the late copy came last");
        let mut block = [0; 4096];
        std::fs::File::open(dir.join("disk")).unwrap().read_exact_at(&mut block, 0).unwrap();
        assert!(block == [3; 4096], "the late copy of write 2 replaced write 3");
        std::fs::remove_dir_all(dir).unwrap();
    }
}

/// A host must withdraw if a failed write of its Paxos register may still take effect, so the error has to say whether it can.
#[test]
#[ignore = "needs nbdkit: make test-unit"]
fn a_write_that_is_not_resent_is_over_only_if_the_server_has_ended_it() {
    for is_luna_serve in [true, false] {
        let dir = scratch("over");
        let luna_serve =
            is_luna_serve.then(|| luna_serve::start(ServeOptions::new(dir.join("disk"), Listen::Unix(dir.join("nbd")))).unwrap());
        let nbdkit = if is_luna_serve { None } else { start_nbdkit(&dir) };
        if luna_serve.is_none() && nbdkit.is_none() {
            return;
        }
        let proxy = Proxy::start(&dir.join("proxy"), &dir.join("nbd"));
        let spec = LunSpec::NbdUnix { socket: dir.join("proxy"), export: String::new() };
        let lun = luna_lun::open(&spec, &OpenOptions { resend_ok: Some(Arc::new(|| false)), ..OpenOptions::default() }).unwrap();
        proxy.breaks.store(true, Ordering::SeqCst);
        let error = lun.disk.write_at(&[2; 4096], 0, Durability::Fua).unwrap_err();
        assert_eq!(error.is_over(), is_luna_serve, "{error}");
        proxy.deliver_late(proxy.kept.recv().unwrap());
        if let Some(mut nbdkit) = nbdkit {
            nbdkit.kill().and_then(|()| nbdkit.wait()).unwrap();
        } else {
            assert!(std::fs::read(dir.join("disk")).unwrap()[..4096] == [0; 4096], "the write took effect after its error");
        }
        std::fs::remove_dir_all(dir).unwrap();
    }
}

/// Serves the disk in `dir`, and waits until the server accepts connections.
fn start_nbdkit(dir: &Path) -> Option<Child> {
    let mut command = Command::new("nbdkit");
    command.args(["--foreground", "--exit-with-parent", "--unix"]).arg(dir.join("nbd")).arg("file").arg(dir.join("disk"));
    let Ok(mut server) = command.stdout(Stdio::null()).spawn() else {
        luna_prerequisite::missing("nbdkit", luna_prerequisite::RUN_SETUP);
        return None;
    };
    while UnixStream::connect(dir.join("nbd")).is_err() {
        assert!(server.try_wait().unwrap().is_none(), "nbdkit ended");
        std::thread::sleep(Duration::from_millis(10));
    }
    Some(server)
}

/// Other servers cannot end a broken connection. There the write is sent again only when its first copy must have taken effect.
#[test]
#[ignore = "needs nbdkit: make test-unit"]
fn with_other_servers_a_write_is_sent_again_after_a_delay() {
    let dir = scratch("foreign");
    let Some(mut server) = start_nbdkit(&dir) else { return };
    let proxy = Proxy::start(&dir.join("proxy"), &dir.join("nbd"));
    let lun = open(&dir);
    proxy.breaks.store(true, Ordering::SeqCst);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| write(&lun, true, 2));
        let kept = proxy.kept.recv().unwrap();
        // 1 s: longer than a new connection takes, shorter than a request may be in flight
        std::thread::sleep(Duration::from_secs(1));
        assert!(proxy.order.lock().unwrap().is_empty(), "sent again while its first copy may be in flight");
        proxy.deliver_late(kept);
        writer.join().unwrap();
    });
    assert_eq!(*proxy.order.lock().unwrap(), [2, 2]);
    server.kill().unwrap();
    server.wait().unwrap();
    std::fs::remove_dir_all(dir).unwrap();
}
