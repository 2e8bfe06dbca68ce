//! Volumes over two LUNs in memory, read and written while their chunks move.

use super::*;
use crate::faulty::{FaultyDisk, Operation, Verdict};
use crate::memory::MemoryDisk;
use crate::{DataQueue, space};
use luna_format::geometry;
use luna_format::map::{LUN_LEAVING, LUN_USED, LunEntry, name_field};
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;

struct Rig {
    span: Arc<Span>,
    luns: Vec<Arc<MemoryDisk>>,
    map: Map,
}

/// A volume on the first of two LUNs, and the map by which it begins to move to the second one.
fn rig() -> Rig {
    let luns = vec![Arc::new(MemoryDisk::new(100 * MIB)), Arc::new(MemoryDisk::new(120 * MIB))];
    let open: Vec<Option<Lun>> = luns.iter().map(|lun| Some(Lun::inline(Arc::clone(lun) as _))).collect();
    let sb = geometry::plan(100 * MIB, 2).expect("large enough");
    let mut map = Map::of_one_lun(&sb, "a");
    map.luns[1] = LunEntry { id: [2; 16], blocks: 120 * 256, state: LUN_USED, into: 0, since: 0, name: name_field("b") };
    let span = Span::of_one(open[0].clone().expect("open"));
    span.set_lun(1, open[1].clone());
    span.adopt(Arc::new(map.clone()));
    map.luns[0].state = LUN_LEAVING;
    Rig { span, luns, map }
}

impl Rig {
    fn adopt(&mut self, next: Map) {
        assert!(self.map.may_follow(&next));
        self.span.adopt(Arc::new(next.clone()));
        self.map = next;
        let until = Instant::now() + Duration::from_mins(1);
        while !self.span.is_settled() {
            assert!(Instant::now() < until, "a request by the last map does not end: {:?}", self.span);
            std::thread::sleep(Duration::from_micros(100));
        }
    }

    /// Copies everything that is being filled, and waits for the writes of busy blocks.
    fn copy(&mut self) -> Copied {
        let mut all = Copied::default();
        let chunk = self.map.chunk_blocks() * BLOCK_BYTES;
        for (entry, len) in self.map.entries.iter().map(|e| (e, chunk)).chain([(&self.map.front, self.map.start * BLOCK_BYTES)]) {
            if entry.is_filling() {
                let (from, to) = (&self.luns[usize::from(entry.first.lun)], &self.luns[usize::from(entry.second.lun)]);
                let at = |p: Place| u64::from(p.mib) * MIB;
                let copied = copy(&**from, at(entry.first), &**to, at(entry.second), len as usize).expect("memory");
                (all.repeated, all.busy) = (all.repeated + copied.repeated, all.busy + copied.busy);
            }
        }
        if all.busy > 0 {
            self.adopt(self.map.next());
        }
        all
    }
}

fn write(span: &Span, block: u64, byte: u8) {
    let (sender, done) = channel();
    let data = [byte; 4096];
    span.write(block * BLOCK_BYTES, &data, Durability::Plain, Box::new(move |result| sender.send(result.is_ok()).expect("heard")));
    assert_eq!(done.recv(), Ok(true));
}

fn read(span: &Span, block: u64) -> u8 {
    let mut bytes = [0; 4096];
    span.read_at(&mut bytes, block * BLOCK_BYTES).expect("memory");
    assert!(bytes.iter().all(|b| *b == bytes[0]));
    bytes[0]
}

/// Hosts write the same few blocks as fast as they can while all chunks move. Each host has blocks of its own, as with locks.
#[test]
fn what_was_written_is_read_while_everything_moves() {
    let mut rig = rig();
    let (stop, start) = (Arc::new(AtomicBool::new(false)), rig.map.start);
    let writers: Vec<_> = (0..3_u64)
        .map(|host| {
            let (span, stop) = (Arc::clone(&rig.span), Arc::clone(&stop));
            std::thread::spawn(move || {
                let (mut last, mut count) = ([0_u8; 8], 0_u64);
                while !stop.load(Ordering::Relaxed) || count < 100 {
                    let n = fastrand::usize(..8);
                    let block = start + host + 500 * n as u64;
                    assert_eq!(read(&span, block), last[n], "host {host}, block {block}");
                    last[n] = last[n].wrapping_add(1);
                    if fastrand::bool() {
                        write(&span, block, last[n]);
                    } else {
                        span.write_at(&[last[n]; 4096], block * BLOCK_BYTES, Durability::Plain).expect("memory");
                    }
                    count += 1;
                }
                (0..8).map(|n| (start + host + 500 * n as u64, last[n])).collect::<Vec<_>>()
            })
        })
        .collect();
    let mut copied = Vec::new();
    while let Some(next) = rig.map.advanced(3) {
        rig.adopt(next);
        copied.push(rig.copy());
    }
    stop.store(true, Ordering::Relaxed);
    let last: Vec<_> = writers.into_iter().flat_map(|w| w.join().expect("each write is read")).collect();
    rig.luns[0].write_zeroes(0, 100 * MIB).expect("memory");
    for (block, byte) in last {
        assert_eq!(read(&rig.span, block), byte, "block {block} after the old LUN is gone");
    }
    assert!(rig.map.chunks_on(0) == 0 && rig.span.is_settled() && rig.span.in_steps.load(Ordering::SeqCst) == 0, "{copied:?}");
}

/// The pool of an array is full, and the volume moves to another one. Writes that wait for space go there.
#[test]
fn a_volume_can_leave_a_full_lun() {
    let mut rig = rig();
    rig.span.set_lun(0, Some(space::tests::open(space::tests::ThinDisk::over(Arc::clone(&rig.luns[0])))));
    let (sender, done) = channel();
    let chunk = rig.map.chunk_blocks();
    // one of them lies in two chunks
    let blocks = [rig.map.start + 40 * chunk + 5, rig.map.start + 50 * chunk - 1];
    for (n, block) in blocks.into_iter().enumerate() {
        let (sender, data) = (sender.clone(), [n as u8 + 1; 8192]);
        let durability = if n == 0 { Durability::Plain } else { Durability::Fua };
        rig.span.write(block * BLOCK_BYTES, &data, durability, Box::new(move |result| sender.send(result.is_ok()).expect("heard")));
    }
    std::thread::scope(|scope| {
        let span = Arc::clone(&rig.span);
        let others: Vec<_> = (0..3)
            .map(|n| {
                let (span, at) = (Arc::clone(&span), (blocks[0] + 10 + 2 * n) * BLOCK_BYTES);
                scope.spawn(move || match n {
                    0 => span.write_at(&[7; 4096], at, Durability::Fua),
                    1 => span.write_vectored_at(&[&[7; 4096]], at, Durability::Plain),
                    _ => span.write_and_flush(&[&[7; 4096]], at),
                })
            })
            .collect();
        assert!(done.recv_timeout(Duration::from_millis(100)).is_err() && others.iter().all(|thread| !thread.is_finished()));
        while let Some(next) = rig.map.advanced(3) {
            rig.adopt(next);
            rig.copy();
        }
        assert!(others.into_iter().all(|thread| thread.join().expect("no panic").is_ok()));
    });
    assert!((0..2).all(|_| done.recv_timeout(Duration::from_mins(1)) == Ok(true)));
    rig.luns[0].write_zeroes(0, 100 * MIB).expect("memory");
    let found =
        [blocks[0], blocks[0] + 1, blocks[1], blocks[1] + 1, blocks[0] + 10, blocks[0] + 12, blocks[0] + 14].map(|b| read(&rig.span, b));
    assert_eq!(found, [1, 1, 2, 2, 7, 7, 7]);
}

/// A write lies in two chunks of a full LUN, and its owner needs its locks. It gets all data that is not stored, also if the write was called back by
/// others before.
#[test]
fn a_write_over_two_pieces_can_be_given_back() {
    let rig = rig();
    rig.span.set_lun(0, Some(space::tests::open(space::tests::ThinDisk::over(Arc::clone(&rig.luns[0])))));
    let mut map = rig.map.next();
    map.entries.swap(50, 60);
    rig.span.adopt(Arc::new(map));
    let at = (rig.map.start + 50 * rig.map.chunk_blocks() - 1) * BLOCK_BYTES;
    let (sender, done) = channel();
    rig.span.write(at, &[[1; 4096], [2; 4096]].concat(), Durability::Plain, Box::new(move |result| sender.send(result).expect("heard")));
    let era = rig.span.era();
    let result = loop {
        era.all().for_each(|lun| lun.queue.recall());
        rig.span.give_back();
        if let Ok(result) = done.recv_timeout(Duration::from_millis(100)) {
            break result;
        }
    };
    let mut parts = crate::given_back(result.expect_err("there is no space")).expect("the data");
    parts.sort();
    assert!(
        parts == [(0, vec![1; 4096]), (4096, vec![2; 4096])],
        "{:?}",
        parts.iter().map(|(at, data)| (at, data.len())).collect::<Vec<_>>()
    );
}

/// Every new map recalls the writes that wait for space. A nested completion for each recall would overflow the stack after a long move.
#[test]
fn a_recalled_write_counts_once() {
    let mut rig = rig();
    rig.span.set_lun(0, Some(space::tests::open(space::tests::ThinDisk::over(Arc::clone(&rig.luns[0])))));
    // The first chunks of this LUN have space.
    let next = rig.map.advanced(30).expect("moves");
    rig.adopt(next);
    let chunk = rig.map.entries.iter().rposition(|entry| entry.is_filling()).expect("a chunk has two places") as u64;
    let at = (rig.map.start + chunk * rig.map.chunk_blocks() + 5) * BLOCK_BYTES;
    rig.span.write(at, &[1; 4096], Durability::Plain, Box::new(drop));
    for _ in 0..10 {
        rig.adopt(rig.map.next());
    }
    // The last recall may still be in progress, and then both attempts count.
    assert!((1..=2).contains(&rig.span.in_steps.load(Ordering::SeqCst)), "{:?}", rig.span.in_steps);
}

#[test]
fn a_request_over_several_parts_is_one_request() {
    let mut rig = rig();
    let next = rig.map.advanced(3).expect("moves");
    rig.adopt(next);
    rig.copy();
    let next = rig.map.advanced(0).expect("moves");
    rig.adopt(next);
    // over the end of a chunk on the new LUN and one on the old
    let at = (rig.map.start + 3 * rig.map.chunk_blocks() - 2) * BLOCK_BYTES;
    let data: Vec<u8> = (0..16384_u32).map(|n| (n / 7) as u8).collect();
    let (sender, done) = channel();
    let written = sender.clone();
    rig.span.write(at, &data, Durability::Fua, Box::new(move |result| written.send(result.map(|()| Vec::new())).expect("heard")));
    assert!(done.recv().expect("an answer").is_ok());
    rig.span.read(at, 16384, Box::new(move |result| sender.send(result.map(<[u8]>::to_vec)).expect("heard")));
    assert!(done.recv().expect("an answer").expect("memory") == data);
    let mut back = vec![0; 16384];
    rig.span.read_at(&mut back, at).expect("memory");
    assert!(back == data);
    assert!(rig.span.read_at(&mut back, rig.map.blocks * BLOCK_BYTES).is_err(), "outside");
    Disk::flush(&*rig.span).expect("memory");
    rig.span.write_and_flush(&[&data, &data], at).expect("memory");
}

#[test]
fn overlapping_writes_take_turns() {
    let line = Arc::<Line>::default();
    let first = line.wait(0..10, None);
    let (sender, turns) = channel();
    for (n, range) in [(1, 5..15), (2, 20..30), (3, 9..12)] {
        let sender = sender.clone();
        line.enter(range, Box::new(move |turn| sender.send((n, turn)).expect("heard")));
    }
    assert_eq!(turns.try_recv().map(|t| t.0).ok(), Some(2));
    assert!(turns.try_recv().is_err());
    drop(first);
    let second = turns.try_recv().expect("its turn");
    assert!(second.0 == 1 && turns.try_recv().is_err());
    drop(second);
    assert_eq!(turns.try_recv().map(|t| t.0).ok(), Some(3));
}

/// A heartbeat reaches the front last, so a host that does not reach all LUNs is silent.
#[test]
fn a_heartbeat_needs_all_luns() {
    let rig = rig();
    let seen = |lun: usize| {
        let mut b = [0; 4096];
        rig.luns[lun].read_at(&mut b, 8 * 4096).expect("memory");
        b[0]
    };
    rig.span.write_everywhere(&[1; 4096], 8 * 4096, Durability::Plain).expect("memory");
    assert_eq!((seen(0), seen(1)), (1, 1));
    rig.span.set_lun(1, None);
    assert!(rig.span.write_everywhere(&[2; 4096], 8 * 4096, Durability::Plain).is_err());
    assert_eq!(seen(0), 1);
}

/// A LUN whose completions run in other threads, as those of a block device.
struct Aside(Arc<MemoryDisk>);

impl DataQueue for Aside {
    fn read(&self, offset: u64, len: u32, done: crate::ReadDone) {
        let mut bytes = vec![0; len as usize];
        let result = self.0.read_at(&mut bytes, offset);
        std::thread::spawn(move || done(result.map(|()| &bytes[..])));
    }

    fn write(&self, offset: u64, data: &[u8], durability: Durability, done: crate::WriteDone) {
        let result = self.0.write_at(data, offset, durability);
        std::thread::spawn(move || done(result));
    }

    fn flush(&self, done: crate::WriteDone) {
        done(Ok(()));
    }

    fn poll_completions(&self, _more: &dyn Fn() -> bool) {}

    fn send_buffered(&self) {}
}

/// The thread that ends the first half of a write does not receive from the NBD server that gets the second half.
#[test]
fn a_write_from_a_device_to_a_server_is_received() {
    let rig = rig();
    let temporary = tempfile::tempdir().expect("a directory");
    let dir = temporary.path();
    let socket = dir.join("nbd.sock");
    let mut options = luna_serve::ServeOptions::new(dir.join("lun"), luna_serve::Listen::Unix(socket.clone()));
    options.create_bytes = Some(120 * MIB);
    let export = options.export.clone();
    let _server = luna_serve::start(options).expect("a server");
    let nbd = crate::open(&crate::LunSpec::NbdUnix { socket, export }, &crate::OpenOptions::default()).expect("a LUN");
    let aside = Lun { disk: Arc::clone(&rig.luns[0]) as _, queue: Arc::new(Aside(Arc::clone(&rig.luns[0]))), reservation: None };
    let next = rig.map.advanced(3).expect("moves");
    let span = Span::new(Arc::new(next.clone()), vec![Some(aside), Some(nbd.clone())]);
    for byte in 1..20 {
        let (sender, done) = channel();
        let end = move |result: Result<()>| sender.send(result.is_ok()).expect("heard");
        span.write(next.start * BLOCK_BYTES, &[byte; 4096], Durability::Plain, Box::new(end));
        assert_eq!(done.recv_timeout(Duration::from_secs(30)), Ok(true), "write {byte}");
        let mut there = [0; 4096];
        nbd.disk.read_at(&mut there, u64::from(next.entries[0].second.mib) * MIB).expect("the server");
        assert_eq!(there, [byte; 4096]);
    }
}

/// A LUN with sectors of 512 bytes. Calls a function with the number of each request before it begins.
struct Watched<F>(Arc<MemoryDisk>, AtomicU64, F);

impl<F: Fn(u64) + Send + Sync> Disk for Watched<F> {
    fn geometry(&self) -> Geometry {
        Geometry { block_bytes: 512, ..self.0.geometry() }
    }

    fn describe(&self) -> String {
        self.0.describe()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        (self.2)(self.1.fetch_add(1, Ordering::SeqCst));
        self.0.read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        (self.2)(self.1.fetch_add(1, Ordering::SeqCst));
        self.0.write_at(buf, offset, durability)
    }

    fn flush(&self) -> Result<()> {
        Disk::flush(&*self.0)
    }

    fn discard(&self, offset: u64, len: u64) -> Result<()> {
        self.0.discard(offset, len)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        self.0.write_zeroes(offset, len)
    }
}

/// A guest writes one sector after the other while their block is copied. The write of the second one does not bring the first one again.
#[test]
fn a_copy_keeps_neighbouring_sectors() {
    let luns = [1, 1].map(|byte| {
        let lun = Arc::new(MemoryDisk::new(MIB));
        lun.write_at(&[byte; 4096], 0, Durability::Plain).expect("memory");
        lun
    });
    let write = |lun: usize, sector: u64| luns[lun].write_at(&[2; 512], sector * 512, Durability::Plain).expect("memory");
    let to = Watched(Arc::clone(&luns[1]), AtomicU64::new(0), |n| {
        if n == 0 {
            // the copy has read the block, and has not written it yet
            write(0, 0);
            write(1, 0);
        }
    });
    let from = Watched(Arc::clone(&luns[0]), AtomicU64::new(0), |n| {
        if n == 2 {
            // the copy has seen the first write
            write(0, 1);
        }
    });
    copy(&from, 0, &to, 0, 4096).expect("memory");
    write(1, 1);
    let [old, new] = [0, 1].map(|lun: usize| {
        let mut bytes = [0; 4096];
        luns[lun].read_at(&mut bytes, 0).expect("memory");
        bytes.chunks(512).map(|sector| sector[0]).collect::<Vec<_>>()
    });
    assert_eq!(old, new, "sectors on both LUNs");
}

#[test]
fn a_copy_survives_an_unreported_loss_of_the_write_cache() {
    for byte in [0, 7] {
        let from = MemoryDisk::new(MIB);
        from.write_at(&[byte; 4096], 0, Durability::Plain).expect("memory");
        let medium = Arc::new(MemoryDisk::new(MIB));
        let restarted = Arc::clone(&medium);
        let lose_cache = move |_, operation| {
            assert!(!matches!(operation, Operation::Write { durability: Durability::Plain, .. }));
            if operation == Operation::Flush {
                restarted.write_at(&[0xEE; 4096], 0, Durability::Plain).expect("memory");
            }
            Verdict::Pass
        };
        let to = FaultyDisk::new(medium, Box::new(lose_cache));
        assert_eq!(copy(&from, 0, &to, 0, 4096).expect("memory").bytes, 4096);
        let mut bytes = [1; 4096];
        to.read_at(&mut bytes, 0).expect("memory");
        assert_eq!(bytes, [byte; 4096]);
    }
}
