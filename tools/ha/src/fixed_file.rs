//! A small JSON file that is overwritten in place, so that it can still change when the volume is full.
//!
//! It has two copies of [`COPY_BYTES`]. Each is a CRC-32 in eight hexadecimal digits, a space, the JSON, and white space.
//!
//! Invariant: the copy that readers use is overwritten only when the other one is durable.

use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::images::lost_writes;
use serde::{Serialize, de::DeserializeOwned};
use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const COPY_BYTES: usize = 8192;
const MAX_LOCK_WAIT: Duration = Duration::from_secs(30);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Content<T> {
    Absent,
    Damaged,
    Valid(T),
}

impl<T> Content<T> {
    pub(crate) fn valid(self) -> Option<T> {
        if let Self::Valid(value) = self { Some(value) } else { None }
    }
}

pub(crate) struct FixedFile {
    file: File,
    path: PathBuf,
    is_locked: bool,
}

impl Drop for FixedFile {
    fn drop(&mut self) {
        // FUSE reports a close asynchronously.
        if self.is_locked {
            let _ = self.file.unlock();
        }
    }
}

/// Needs no lock.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Content<T> {
    match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Content::Absent,
        Err(_) => Content::Damaged,
        Ok(file) => FixedFile { file, path: path.to_owned(), is_locked: false }.read(),
    }
}

impl FixedFile {
    /// For a file that has only one writer.
    pub(crate) fn open(path: &Path) -> Result<Self> {
        let file = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path);
        Ok(Self { file: file.with_context(|| format!("cannot open {}", escaped(path)))?, path: path.to_owned(), is_locked: false })
    }

    /// Opens it, and locks it on all hosts.
    pub(crate) fn lock(path: &Path) -> Result<Self> {
        let start = Instant::now();
        loop {
            let mut opened = Self::open(path)?;
            match opened.file.try_lock() {
                Ok(()) => opened.is_locked = true,
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(error)) => return Err(error).with_context(|| format!("cannot lock {}", escaped(path))),
            }
            // Its last holder may have removed it.
            if opened.is_locked && opened.file.metadata()?.nlink() > 0 {
                return Ok(opened);
            }
            ensure!(start.elapsed() < MAX_LOCK_WAIT, "another process has kept {} locked for {} s", escaped(path), MAX_LOCK_WAIT.as_secs());
            std::thread::sleep(LOCK_POLL_INTERVAL);
        }
    }

    fn copy(&self, index: usize) -> Option<String> {
        let mut bytes = vec![0; COPY_BYTES];
        self.file.read_exact_at(&mut bytes, (index * COPY_BYTES) as u64).ok()?;
        let (checksum, json) = str::from_utf8(&bytes).ok()?.lines().next()?.split_once(' ')?;
        (u32::from_str_radix(checksum, 16) == Ok(crc32fast::hash(json.as_bytes()))).then(|| json.to_owned())
    }

    pub(crate) fn read<T: DeserializeOwned>(&self) -> Content<T> {
        // A writer may have been at each copy in turn.
        match [0, 1, 0].into_iter().find_map(|index| self.copy(index)) {
            Some(json) => serde_json::from_str(&json).map_or(Content::Damaged, Content::Valid),
            None if self.file.metadata().is_ok_and(|metadata| metadata.len() == 0) => Content::Absent,
            None => Content::Damaged,
        }
    }

    pub(crate) fn write(&self, value: &impl Serialize) -> Result<()> {
        let json = serde_json::to_string(value)?;
        let mut bytes = format!("{:08x} {json}\n", crc32fast::hash(json.as_bytes())).into_bytes();
        ensure!(bytes.len() <= COPY_BYTES, "{} cannot hold {} bytes; use fewer or shorter names", escaped(&self.path), bytes.len());
        bytes.resize(COPY_BYTES, b' ');
        let is_first_valid = self.copy(0).is_some();
        let write = || -> std::io::Result<()> {
            // Only truncation makes a file that a repair has marked as damaged readable again.
            if !is_first_valid && lost_writes::is_marked(&self.path) {
                self.file.set_len(0)?;
            }
            for index in if is_first_valid { [1, 0] } else { [0, 1] } {
                self.file.write_all_at(&bytes, (index * COPY_BYTES) as u64)?;
                self.file.sync_data()?;
            }
            self.path.parent().filter(|_| !is_first_valid).map_or(Ok(()), |directory| File::open(directory)?.sync_all())
        };
        write().with_context(|| format!("cannot write {}", escaped(&self.path)))
    }

    pub(crate) fn remove(&self) -> Result<()> {
        std::fs::remove_file(&self.path).with_context(|| format!("cannot delete {}", escaped(&self.path)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_to_one_copy_loses_nothing_and_damage_to_both_is_noticed() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("record");
        let file = FixedFile::lock(&path)?;
        assert_eq!(read::<u32>(&path), Content::Absent);
        for offset in 0..16 {
            for first in [0, COPY_BYTES as u64] {
                file.write(&123_456)?;
                file.file.write_all_at(b"x", first + offset)?;
                assert_eq!(read(&path), Content::Valid(123_456));
                file.file.write_all_at(b"x", COPY_BYTES as u64 - first + offset)?;
                assert_eq!(read::<u32>(&path), Content::Damaged);
            }
        }
        assert!(file.write(&"x".repeat(COPY_BYTES)).is_err());
        Ok(())
    }
}
