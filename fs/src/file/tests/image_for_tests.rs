//! An image with a VM and snapshots, for the tests of aging and defragmentation. Each block contains one repeated byte.

use crate::file::OpenFile;
use crate::file::tests::versions_tests::reap;
use crate::file::tests::{make, open, write};
use crate::metadata::extent::{self, RunKind};
use crate::mount::{Fs, Rounds};
use crate::op;
use crate::testkit::{HookDisk, Kit, kit_watched};
use crate::volume::{refresh_hints, statfs};
use luna_dlm::PosixClient;
use luna_format::attribute::Fragmentation;
use luna_format::{BLOCK_BYTES, BLOCK_U64, Ino};
use std::sync::Arc;
use std::time::Duration;

pub(in crate::file) const MIB: u64 = 1 << 20;

/// A mount with `discard` and without automatic defragmentation, whose LUN records all requests.
pub(in crate::file) fn watched_mount() -> (Kit, Arc<HookDisk>, Arc<Fs>) {
    let (kit, lun) = kit_watched(1 << 30, 2);
    refresh_hints(&kit.vol);
    let fs = Fs::new(Arc::clone(&kit.vol), PosixClient::local(), Arc::new(|_| ()));
    fs.defragmenter().disable_daily_pass();
    (kit, lun, fs)
}

/// All steps of `luna defrag`. Returns the bytes that were moved.
pub(in crate::file) fn defragment(fs: &Arc<Fs>, ino: Ino) -> u64 {
    let mut next = Some(0);
    let mut moved = 0;
    while let Some(offset) = next {
        let step = fs.defragmenter().defragment(ino, offset).expect("a step");
        assert_eq!(step.unreadable, None);
        moved += step.moved_bytes;
        next = step.next;
    }
    moved
}

/// Runs background rounds until no discard and no automatic defragmentation is left.
pub(in crate::file) fn settle(fs: &Arc<Fs>) {
    for _ in 0..1000 {
        fs.round(&mut Rounds::default(), Duration::ZERO).expect("round");
        assert!(fs.pool.drain(Duration::from_mins(1)));
        if fs.defragmenter().counts().backlog_bytes == 0 && fs.volume.discard_counts().backlog_bytes == 0 {
            return;
        }
    }
    panic!("the background work does not end");
}

/// Preallocates a file, so that data has only this many blocks left.
pub(in crate::file) fn leave_free(fs: &Arc<Fs>, blocks: u64) {
    let filler = Image::thin(fs, "filler", 0);
    let space = statfs(&fs.volume);
    fs.fallocate_wait(&filler.file, 0, 0, (space.free - space.free_meta - blocks) * BLOCK_U64).expect("fallocate");
    fs.close(filler.file);
}

pub(in crate::file) struct Image {
    pub(in crate::file) fs: Arc<Fs>,
    pub(in crate::file) file: Arc<OpenFile>,
    /// The byte in each block.
    pub(in crate::file) content: Vec<u8>,
}

impl Image {
    pub(in crate::file) fn thin(fs: &Arc<Fs>, name: &str, mib: u64) -> Self {
        let file = open(fs, make(fs, name), libc::O_RDWR | libc::O_DIRECT);
        fs.ftruncate(&file, mib * MIB).expect("truncate");
        Self { fs: Arc::clone(fs), file, content: vec![0; (mib * MIB / BLOCK_U64) as usize] }
    }

    pub(in crate::file) fn full(fs: &Arc<Fs>, name: &str, mib: u64) -> Self {
        let mut image = Self::thin(fs, name, mib);
        image.content = (0..image.content.len()).map(|block| (block % 97) as u8 + 1).collect();
        for (n, bytes) in image.content.chunks(256).enumerate() {
            let data: Vec<u8> = bytes.iter().map(|byte| [*byte; BLOCK_BYTES]).collect::<Vec<_>>().concat();
            write(fs, &image.file, n as u64 * MIB, &data).expect("write");
        }
        image
    }

    /// A full image with the snapshot "first", after which every `stride`th block was overwritten.
    pub(in crate::file) fn fragmented(fs: &Arc<Fs>, mib: u64, stride: usize) -> Self {
        let mut image = Self::full(fs, "image", mib);
        image.snapshot("first");
        (1..image.content.len()).step_by(stride).for_each(|block| image.write(block, 200));
        image
    }

    pub(in crate::file) fn ino(&self) -> Ino {
        self.file.ino()
    }

    pub(in crate::file) fn write(&mut self, block: usize, byte: u8) {
        write(&self.fs, &self.file, block as u64 * BLOCK_U64, &[byte; BLOCK_BYTES]).expect("write");
        self.content[block] = byte;
    }

    pub(in crate::file) fn scatter(&mut self, rng: &mut fastrand::Rng, writes: usize) {
        for _ in 0..writes {
            self.write(rng.usize(..self.content.len()), rng.u8(100..));
        }
    }

    pub(in crate::file) fn snapshot(&self, name: &str) -> Ino {
        let snapshot = make(&self.fs, name);
        self.fs.snapshots().create(&[(self.ino(), snapshot)]).expect("snapshot");
        snapshot
    }

    pub(in crate::file) fn delete(&self, name: &str) {
        let root = self.fs.volume.sb().root_ino;
        self.fs.run(|tx| op::unlink(tx, root, name.as_bytes())).expect("unlink");
        reap(&self.fs);
    }

    pub(in crate::file) fn kind_at(&self, block: u64) -> RunKind {
        self.fs.run(|tx| extent::map(tx, self.ino(), block, 1, 1)).expect("map")[0].kind
    }

    pub(in crate::file) fn fragmentation(&self) -> Fragmentation {
        let mut sum = Fragmentation::default();
        let mut next = Some(0);
        while let Some(offset) = next {
            let (part, after) = self.fs.defragmenter().fragmentation(self.ino(), offset).expect("survey");
            sum += part;
            next = after;
        }
        sum
    }

    pub(in crate::file) fn is_intact(&self) -> bool {
        has_content(&self.fs, self.ino(), &self.content)
    }
}

pub(in crate::file) fn has_content(fs: &Arc<Fs>, ino: Ino, content: &[u8]) -> bool {
    let file = open(fs, ino, libc::O_RDONLY | libc::O_DIRECT);
    let is_equal = content.chunks(256).enumerate().all(|(n, bytes)| {
        let data = fs.io.read_wait(&file, n as u64 * MIB, MIB as u32).expect("read");
        data.len() == bytes.len() * BLOCK_BYTES && data.chunks(BLOCK_BYTES).zip(bytes).all(|(block, byte)| block == [*byte; BLOCK_BYTES])
    });
    fs.close(file);
    is_equal
}
