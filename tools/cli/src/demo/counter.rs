//! The records that the migrating machine writes, and the check that none was lost.
//!
//! Record `n` is a 4 KiB block at block address `n`: the text `LUNA n`, filled with spaces. The writer announces `n` (on its serial
//! console, or in its log) only after the record is durable. [`check`] reads the disk and requires every record from 1 to the last
//! announced one at its address.
//!
//! Invariant: a missing record, a gap or other data is an error that names the record.

use anyhow::{Context, Result, ensure};
use std::io::{BufReader, ErrorKind, Read};
use std::{fs::File, os::unix::fs::FileExt, path::Path};

/// Bytes of a record.
pub const BLOCK: usize = 4096;
const READ_BYTES: usize = 1 << 20;
/// Maximum number of records on a disk.
pub const MAX: u64 = 65_535;
/// First word of each record and each announcement.
pub const TAG: &str = "LUNA";

/// The bytes of record `n`.
pub fn record(n: u64) -> Vec<u8> {
    let text = format!("{TAG} {n}");
    let mut block = vec![b' '; BLOCK];
    block[..text.len()].copy_from_slice(text.as_bytes());
    block
}

/// The last number announced in the text of a console; 0 if there is none. Ignores a last line without a line end: it may be incomplete.
pub fn last_announced(console: &str) -> Result<u64> {
    let complete = console.rfind('\n').map_or("", |end| &console[..end]);
    let mut last = 0;
    for line in complete.lines() {
        ensure!(!line.contains("Kernel panic"), "the guest reports: {}", line.trim());
        // a boot loader may print control codes at the beginning of the line
        let Some((_, word)) = line.split_once(&format!("{TAG} ")) else { continue };
        ensure!(!word.starts_with("failed"), "the guest reports: {}", line.trim());
        if let Ok(n) = word.trim().parse::<u64>() {
            last = n;
        }
    }
    Ok(last)
}

/// Checks that every record from 1 to `announced` is on `disk`. Returns the number of records without a gap.
pub fn check(disk: &Path, announced: u64) -> Result<u64> {
    check_up_to(disk, announced, MAX)
}

/// Like [`check`], but ignores later records. One that a running VM is just writing could look like a gap.
pub fn check_running(disk: &Path, announced: u64) -> Result<()> {
    check_up_to(disk, announced, announced).map(drop)
}

fn check_up_to(disk: &Path, announced: u64, last: u64) -> Result<u64> {
    let file = File::open(disk).with_context(|| format!("cannot open {}", disk.display()))?;
    let mut block = vec![0; BLOCK];
    // Each read takes the lock of the image from the host of a running VM.
    let mut reader = BufReader::with_capacity(READ_BYTES, &file);
    reader.seek_relative(BLOCK as i64)?;
    for n in 1..=last {
        let is_whole = match reader.read_exact(&mut block) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => false,
            result => result.map(|()| true).with_context(|| format!("cannot read {}", disk.display()))?,
        };
        let good = is_whole && block == record(n);
        if !good {
            let seen = String::from_utf8_lossy(&block[..32]).trim().replace('\0', "");
            ensure!(
                n > announced,
                "record {n} was acknowledged as durable, but the image has '{seen}' instead (acknowledged up to {announced})"
            );
            // no record may follow the end: a later one would mean a gap
            for later in n + 1..(n + 256).min(MAX) {
                let got = file.read_at(&mut block, later * BLOCK as u64)?;
                ensure!(got < BLOCK || block != record(later), "record {n} is missing but record {later} exists: the image has a gap");
            }
            return Ok(n - 1);
        }
    }
    Ok(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(records: &[u64]) -> tempfile::TempPath {
        let path = tempfile::NamedTempFile::new().expect("a file").into_temp_path();
        let file = File::create(&path).expect("a file");
        for n in records {
            file.write_all_at(&record(*n), n * BLOCK as u64).expect("a write");
        }
        path
    }

    #[test]
    fn the_last_complete_announcement_counts() {
        assert_eq!(last_announced("").expect("fine"), 0);
        assert_eq!(last_announced("\x1b[2JLUNA 1\r\nLUNA 2\r\nLUNA 31").expect("fine"), 2);
        assert!(last_announced("LUNA 1\nLUNA failed 2\n").is_err());
        assert!(last_announced("[ 0.1] Kernel panic - not syncing: no init\n").is_err());
    }

    #[test]
    fn gaps_and_losses_are_found() {
        let path = disk(&[1, 2, 3, 4]);
        assert_eq!(check(&path, 3).expect("complete"), 4, "one more than announced is fine");
        assert!(check(&path, 5).is_err(), "an announced record is lost");
        let gap = disk(&[1, 2, 4]);
        assert!(check(&gap, 2).is_err(), "a gap behind the announced ones");
        assert!(check_running(&gap, 2).is_ok(), "the VM may be writing the later records");
        assert!(check_running(&gap, 3).is_err(), "an announced record is lost");
    }
}
