//! A volatile write cache for `luna serve`, to simulate power failures in tests.
//!
//! Plain writes stay in the cache until a flush on any connection; all connections see them. Forced writes go to the file at once. In
//! [`VolatileCache::lose_power`], each unflushed block gets one of the contents that it had since the last flush: the oldest, a later
//! one, or a mix of two, torn at a multiple of 512 bytes. A seed decides. All clients are disconnected first, and the instance token
//! changes, so that they know that completed writes may be lost.
//!
//! Invariant: flushed and forced data are in the file. After a power failure, each other sector has a content that it had at some time
//! since the last flush. A full cache is written back completely, as a real cache may do at any time. One mutex serializes all requests,
//! so it is slow.
//!
//! After [`VolatileCache::fail_next_flush`], the next flush or forced write fails, and loses unflushed writes in the same way. Like Linux, the
//! cache then counts them as stored, and reports the error to that request only.
//!
//! It also simulates bad blocks: they cannot be read until they are written, as on a real disk.

use luna_lun::BLOCK_BYTES;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

const BLOCK: usize = BLOCK_BYTES as usize;
const SECTOR: usize = 512;

type Content = Box<[u8]>;

pub(crate) struct VolatileCache {
    state: Mutex<State>,
    /// Maximum number of contents in `State::blocks`.
    limit: usize,
}

#[derive(Default)]
struct State {
    /// All contents of each block since the last flush, oldest first.
    blocks: BTreeMap<u64, Vec<Content>>,
    /// Number of contents in `blocks`.
    contents: usize,
    /// Number of power failures.
    cuts: u64,
    /// Numbers of the blocks that cannot be read.
    bad: BTreeSet<u64>,
    /// The next flush or forced write fails, and loses writes by this seed.
    fails: Option<u64>,
    /// Writes were lost since the last [`VolatileCache::missed_error`].
    has_failed: bool,
}

/// Splits a range into blocks. Each item: block number, start and end in the block, start in the range.
fn split_by_block(offset: u64, len: usize) -> impl Iterator<Item = (u64, usize, usize, usize)> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let place = offset + at as u64;
        let from = (place % BLOCK_BYTES) as usize;
        let to = (from + (len - at)).min(BLOCK);
        let part = (at < len).then_some((place / BLOCK_BYTES, from, to, at));
        at += to - from;
        part
    })
}

/// Reads from the file. Bytes behind its end are 0.
fn read_file(file: &File, buf: &mut [u8], offset: u64) -> io::Result<()> {
    let mut got = 0;
    while got < buf.len() {
        match file.read_at(&mut buf[got..], offset + got as u64) {
            Ok(0) => {
                buf[got..].fill(0);
                break;
            }
            Ok(n) => got += n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

impl State {
    /// Writes the newest content of all blocks to the file, and empties the cache. A block that the file rejects is lost.
    fn write_back(&mut self, file: &File, end: u64) -> io::Result<()> {
        while let Some((block, versions)) = self.blocks.pop_first() {
            self.contents -= versions.len();
            if let Some(newest) = versions.last() {
                write_block(file, block, newest, end).inspect_err(|_| self.has_failed = true)?;
            }
        }
        Ok(())
    }

    /// Loses unflushed writes at random. Returns the number of unflushed blocks, and how many of them lost data.
    fn lose(&mut self, file: &File, seed: u64, end: u64) -> io::Result<(usize, usize)> {
        let mut random = Random(seed);
        let mut lost = 0;
        let blocks = std::mem::take(&mut self.blocks);
        let all = blocks.len();
        for (block, mut versions) in blocks {
            let mut old = vec![0; BLOCK].into_boxed_slice();
            read_file(file, &mut old, block * BLOCK_BYTES)?;
            versions.insert(0, old);
            let pick = random.below(versions.len());
            let mut left = versions[pick].clone();
            if let Some(next) = versions.get(pick + 1).filter(|_| random.below(3) == 0) {
                let cut = random.below(BLOCK / SECTOR) * SECTOR;
                let head = random.below(2) == 0;
                let range = if head { 0..cut } else { cut..BLOCK };
                left[range.clone()].copy_from_slice(&next[range]);
            }
            lost += usize::from(versions.last().is_some_and(|newest| *newest != left));
            write_block(file, block, &left, end)?;
        }
        self.contents = 0;
        Ok((all, lost))
    }

    /// Fails if a flush or forced write must fail.
    fn check_flush(&mut self, file: &File, end: u64) -> io::Result<()> {
        let Some(seed) = self.fails.take() else { return Ok(()) };
        self.lose(file, seed, end)?;
        self.has_failed = true;
        Err(io::Error::from_raw_os_error(libc::EIO))
    }
}

/// Writes a block, or the part of it before `end`: the export may end inside a block.
fn write_block(file: &File, block: u64, content: &[u8], end: u64) -> io::Result<()> {
    let at = block * BLOCK_BYTES;
    let len = end.saturating_sub(at).min(BLOCK_BYTES) as usize;
    file.write_all_at(&content[..len], at)
}

impl VolatileCache {
    /// `mib`: maximum size of the contents, in MiB.
    pub(crate) fn new(mib: u64) -> Self {
        let limit = usize::try_from(mib << 20 >> BLOCK_BYTES.trailing_zeros()).unwrap_or(usize::MAX).max(1);
        Self { state: Mutex::default(), limit }
    }

    /// Number of simulated power failures.
    pub(crate) fn cuts(&self) -> u64 {
        self.state.lock().cuts
    }

    /// From now on, this block cannot be read until it is written.
    pub(crate) fn damage(&self, block: u64) {
        self.state.lock().bad.insert(block);
    }

    pub(crate) fn read(&self, file: &File, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let state = self.state.lock();
        if split_by_block(offset, buf.len()).any(|part| state.bad.contains(&part.0)) {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        read_file(file, buf, offset)?;
        for (block, from, to, at) in split_by_block(offset, buf.len()) {
            if let Some(newest) = state.blocks.get(&block).and_then(|v| v.last()) {
                buf[at..at + to - from].copy_from_slice(&newest[from..to]);
            }
        }
        Ok(())
    }

    /// Writes into the cache; a forced write also to the file.
    pub(crate) fn write(&self, file: &File, data: &[u8], offset: u64, forced: bool, end: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        if forced {
            state.check_flush(file, end)?;
            file.write_all_at(data, offset)?;
        }
        for (block, from, to, at) in split_by_block(offset, data.len()) {
            state.bad.remove(&block);
            let part = &data[at..at + to - from];
            if forced {
                // replace the range in all older contents too, so that a power failure cannot restore the old data
                state.blocks.get_mut(&block).into_iter().flatten().for_each(|v| v[from..to].copy_from_slice(part));
                continue;
            }
            let mut new = match state.blocks.get(&block).and_then(|v| v.last()) {
                Some(newest) => newest.clone(),
                None => {
                    let mut old = vec![0; BLOCK].into_boxed_slice();
                    read_file(file, &mut old, block * BLOCK_BYTES)?;
                    old
                }
            };
            new[from..to].copy_from_slice(part);
            state.blocks.entry(block).or_default().push(new);
            state.contents += 1;
        }
        if state.contents > self.limit {
            state.write_back(file, end)?;
        }
        Ok(())
    }

    /// Writes the whole cache to the file.
    pub(crate) fn flush(&self, file: &File, end: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        state.check_flush(file, end)?;
        state.write_back(file, end)
    }

    /// The next flush or forced write fails.
    pub(crate) fn fail_next_flush(&self, seed: u64) {
        self.state.lock().fails = Some(seed);
    }

    /// The error by which writes were lost since the last call. The request that has met it got it too.
    pub(crate) fn missed_error(&self) -> Option<io::Error> {
        std::mem::take(&mut self.state.lock().has_failed).then(|| io::Error::from_raw_os_error(libc::EIO))
    }

    /// Simulates a power failure. No client may be connected. Returns the number of unflushed blocks, and how many of them lost data.
    pub(crate) fn lose_power(&self, file: &File, seed: u64, end: u64) -> io::Result<(usize, usize)> {
        let mut state = self.state.lock();
        state.cuts += 1;
        state.lose(file, seed, end)
    }
}

/// A random number generator (SplitMix64).
struct Random(u64);

impl Random {
    fn below(&mut self, n: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((x ^ (x >> 31)) % n.max(1) as u64) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const END: u64 = 1 << 20;

    fn file() -> File {
        let file = tempfile::tempfile().unwrap();
        file.set_len(END).unwrap();
        file
    }

    fn get(v: &VolatileCache, file: &File, at: u64, len: usize) -> Vec<u8> {
        let mut buf = vec![9; len];
        v.read(file, &mut buf, at).unwrap();
        buf
    }

    #[test]
    fn a_power_failure_keeps_flushed_and_forced_data() {
        let (mut kept, mut gone, mut torn) = (0, 0, 0);
        for seed in 0..200 {
            let (v, file) = (VolatileCache::new(1), file());
            v.write(&file, &[1; 8192], 4096, false, END).unwrap();
            v.flush(&file, END).unwrap();
            v.write(&file, &[2; 4096], 8192, false, END).unwrap();
            v.write(&file, &[3; 512], 4096, true, END).unwrap();
            v.write(&file, &[4; 4096], 16384, false, END).unwrap();
            v.write(&file, &[5; 512], 16896, true, END).unwrap();
            assert_eq!(get(&v, &file, 8192, 4096), [2; 4096], "clients see unflushed data");
            assert_eq!(v.lose_power(&file, seed, END).unwrap().0, 2);
            assert_eq!(get(&v, &file, 4096, 512), [3; 512]);
            assert_eq!(get(&v, &file, 4608, 3584), [1; 3584]);
            assert_eq!(get(&v, &file, 16896, 512), [5; 512], "a power failure does not undo a forced write");
            let block = get(&v, &file, 8192, 4096);
            assert!(block.chunks(512).all(|s| s == [1; 512] || s == [2; 512]), "each sector is old or new");
            match block.iter().filter(|b| **b == 2).count() {
                0 => gone += 1,
                4096 => kept += 1,
                _ => torn += 1,
            }
        }
        assert!(kept > 20 && gone > 20 && torn > 10, "{kept} kept, {gone} gone, {torn} torn");
    }

    #[test]
    fn a_bad_block_can_be_read_when_it_is_written() {
        let (v, file) = (VolatileCache::new(1), file());
        v.damage(3);
        let read = |at, len| v.read(&file, &mut vec![0; len], at).is_ok();
        assert_eq!([read(0, 12288), read(8192, 8192), read(16384, 4096)], [true, false, true]);
        v.write(&file, &[1; 4096], 12288, false, END).unwrap();
        assert!(read(8192, 8192));
    }

    /// The disk below is full. The request that empties the cache may be that of another client.
    #[test]
    fn a_cache_that_cannot_be_written_back_is_a_loss() {
        let (v, file) = (VolatileCache::new(1), file());
        let rejects = File::open(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file))).unwrap();
        v.write(&file, &[1; 4096], 0, false, END).unwrap();
        assert!(v.missed_error().is_none() && v.flush(&rejects, END).is_err() && v.missed_error().is_some());
        let results: Vec<bool> = (0..=256).map(|_| v.write(&rejects, &[1; 4096], 0, false, END).is_ok()).collect();
        assert!(!results[256] && results[..256].iter().all(|ok| *ok) && v.missed_error().is_some());
    }

    #[test]
    fn the_cache_is_bounded() {
        let (v, file) = (VolatileCache::new(1), file());
        for n in 0..300 {
            v.write(&file, &[(n as u8).wrapping_add(1); 4096], (n % 4) * 4096, false, END).unwrap();
        }
        assert!(v.state.lock().contents <= 256);
        v.flush(&file, END).unwrap();
        assert_eq!(v.lose_power(&file, 1, END).unwrap(), (0, 0));
        assert_eq!(get(&v, &file, 0, 4096), [41; 4096]);
        assert_eq!(v.cuts(), 1);
    }
}
