//! What a program feels that uses plain system calls: copies into new files, small files, fsync, and `stat` beside a load.
//!
//! Each function repeats one operation for a given time in one thread (or in as many as it says) and returns its rate, or its duration.
//! Invariant: it removes everything that it created.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use luna_tests::io::{Aligned, direct};

/// Largest copy. A file system that writes later must not collect more than the memory LUN can hold.
const COPY_BYTES: u64 = 128 << 20;
/// Largest number of files that one thread creates; they must be removed afterwards.
const FILES: u64 = 10_000;
/// Number of known names that are used in turn.
const NAMES: u64 = 256;
/// Time between two calls of `stat`, which must not be a load itself.
const PAUSE: Duration = Duration::from_millis(1);

/// Runs `work` in a new directory and removes the directory.
pub(crate) fn in_folder<T>(dir: &Path, work: impl FnOnce(&Path) -> io::Result<T>) -> anyhow::Result<T> {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let folder = dir.join(format!("bench-{}", COUNT.fetch_add(1, Ordering::Relaxed)));
    std::fs::create_dir(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
    let result = work(&folder);
    std::fs::remove_dir_all(&folder).with_context(|| format!("cannot remove {}", folder.display()))?;
    result.with_context(|| format!("in {}", dir.display()))
}

/// Repeats `call` for `time`, at most `most` times. Returns calls per second.
pub(crate) fn rate(time: Duration, most: u64, mut call: impl FnMut(u64) -> io::Result<()>) -> io::Result<f64> {
    let (begin, mut count) = (Instant::now(), 0);
    while count < most && begin.elapsed() < time {
        call(count)?;
        count += 1;
    }
    Ok(count as f64 / begin.elapsed().as_secs_f64())
}

/// Microseconds of one call.
pub(crate) fn micros(rate: f64) -> f64 {
    1e6 / rate
}

pub(crate) fn create(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create_new(true).open(path)
}

/// Copies into a new file with writes of `BLOCK` bytes, and fsync at the end. Returns MiB per second.
pub fn copy<const BLOCK: usize>(dir: &Path, time: Duration) -> anyhow::Result<f64> {
    in_folder(dir, |folder| {
        let (mut file, block) = (create(&folder.join("copy"))?, vec![0x5a; BLOCK]);
        let (begin, mut bytes) = (Instant::now(), 0);
        while bytes < COPY_BYTES && begin.elapsed() < time {
            file.write_all(&block)?;
            bytes += BLOCK as u64;
        }
        file.sync_all()?;
        Ok(bytes as f64 / f64::from(1 << 20) / begin.elapsed().as_secs_f64())
    })
}

/// Creates empty files. Returns files per second.
pub fn create_files(dir: &Path, time: Duration) -> anyhow::Result<f64> {
    in_folder(dir, |folder| rate(time, FILES, |n| create(&folder.join(format!("{n:06}"))).map(drop)))
}

/// Creates files with `BYTES` bytes and fsync, in `THREADS` threads. Each thread has its own directory, like programs that do not know each
/// other. Returns files per second.
pub fn create_synced<const THREADS: usize, const BYTES: usize>(dir: &Path, time: Duration) -> anyhow::Result<f64> {
    in_folder(dir, |folder| {
        let work = |thread: usize| {
            let folder = folder.join(thread.to_string());
            std::fs::create_dir(&folder)?;
            rate(time, FILES, |n| {
                let mut file = create(&folder.join(format!("{n:06}")))?;
                file.write_all(&[0x5a; BYTES])?;
                file.sync_all()
            })
        };
        std::thread::scope(|scope| {
            let running: Vec<_> = (0..THREADS).map(|thread| scope.spawn(move || work(thread))).collect();
            running.into_iter().map(|thread| thread.join().unwrap_or_else(|_| Err(io::Error::other("thread panicked")))).sum()
        })
    })
}

/// Repeats `call` with known names. Returns calls per second.
fn known_names(dir: &Path, time: Duration, call: impl Fn(&Path) -> io::Result<()>) -> anyhow::Result<f64> {
    in_folder(dir, |folder| {
        let names: Vec<_> = (0..NAMES).map(|n| folder.join(format!("{n:06}"))).collect();
        names.iter().try_for_each(|name| create(name).map(drop))?;
        rate(time, u64::MAX, |n| call(&names[(n % NAMES) as usize]))
    })
}

/// stat(2) of known names, per second.
pub fn stat(dir: &Path, time: Duration) -> anyhow::Result<f64> {
    known_names(dir, time, |name| std::fs::metadata(name).map(drop))
}

/// open(2) and close(2) of known names, per second.
pub fn open(dir: &Path, time: Duration) -> anyhow::Result<f64> {
    known_names(dir, time, |name| File::open(name).map(drop))
}

/// Overwrites a block and calls fsync. Returns the microseconds of both.
pub fn write_fsync(dir: &Path, time: Duration) -> anyhow::Result<f64> {
    in_folder(dir, |folder| {
        let file = create(&folder.join("file"))?;
        file.write_all_at(&[1; 4096], 0)?;
        file.sync_all()?;
        let write = |n| {
            file.write_all_at(&[n as u8; 4096], 0)?;
            file.sync_all()
        };
        rate(time, u64::MAX, write).map(micros)
    })
}

/// Microseconds of an fdatasync after an overwrite with O_DIRECT, as a virtual machine flushes its disk. The write is not counted.
pub fn fdatasync(dir: &Path, time: Duration) -> anyhow::Result<f64> {
    in_folder(dir, |folder| {
        let (file, block) = (direct(&folder.join("file")).map_err(io::Error::other)?, Aligned::pattern(4096, 1));
        file.write_all_at(block.bytes(), 0)?;
        file.sync_all()?;
        let (mut calls, mut taken) = (0, Duration::ZERO);
        rate(time, u64::MAX, |_| {
            file.write_all_at(block.bytes(), 0)?;
            let begin = Instant::now();
            file.sync_data()?;
            taken += begin.elapsed();
            calls += 1;
            Ok(())
        })?;
        Ok(taken.as_secs_f64() * 1e6 / f64::from(calls))
    })
}

/// stat(2) of one known file, with pauses. Returns the median and the 99th percentile in microseconds.
pub fn stat_times(dir: &Path, time: Duration) -> anyhow::Result<(f64, f64)> {
    in_folder(dir, |folder| {
        let path = folder.join("file");
        create(&path)?;
        let mut times = Vec::new();
        rate(time, u64::MAX, |_| {
            std::thread::sleep(PAUSE);
            let begin = Instant::now();
            std::fs::metadata(&path)?;
            times.push(begin.elapsed().as_secs_f64() * 1e6);
            Ok(())
        })?;
        times.sort_by(f64::total_cmp);
        let at = |part: usize| times[(times.len() * part / 100).min(times.len() - 1)];
        Ok((at(50), at(99)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_call_gives_a_figure_and_leaves_nothing() {
        let temporary = tempfile::tempdir().expect("a directory");
        let dir = temporary.path();
        let calls: [fn(&Path, Duration) -> anyhow::Result<f64>; 7] =
            [copy::<4096>, create_files, create_synced::<2, 1>, stat, open, write_fsync, |dir, time| stat_times(dir, time).map(|t| t.0)];
        for call in calls {
            assert!(call(dir, Duration::from_millis(5)).expect("a plain directory") > 0.0);
        }
        assert_eq!(std::fs::read_dir(dir).expect("there").count(), 0);
        std::fs::remove_dir(dir).expect("empty");
    }
}
