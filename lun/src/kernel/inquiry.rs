//! Questions to a SCSI disk or an NVMe namespace that the kernel has no call for: its keys, and how much of it has space in the pool.
//!
//! No command here changes the LUN, and no mount depends on an answer. They are for reports.

use std::fs::File;
use std::io;
use std::path::Path;

use super::passthrough::{self, NvmeCommand};

/// Bytes for a reply: over 1,000 SCSI keys, or 127 of NVMe.
const REPLY_BYTES: usize = 8 << 10;
const RESERVE_IN: u8 = 0x5e;
const READ_KEYS: u8 = 0;
const READ_RESERVATION: u8 = 1;
const REPORT_CAPABILITIES: u8 = 2;
const RESERVATION_REPORT: u32 = 0x0e;
/// "Write exclusive, all registrants".
const SCSI_TYPE: u8 = 7;
const NVME_TYPE: u8 = 5;

/// The reservation of a LUN, as the LUN lists it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyList {
    /// One key for each registration: of a path with SCSI, of a host with NVMe.
    pub keys: Vec<u64>,
    /// The LUN is reserved as "write exclusive, all registrants".
    pub is_reserved: bool,
}

/// Reads the keys over the path `disk`.
pub fn keys(disk: &Path) -> io::Result<KeyList> {
    let disk = File::open(disk)?;
    if let Some((report, is_long)) = nvme_report(&disk)? {
        return Ok(nvme_keys(&report, is_long));
    }
    let keys = scsi_list(&reserve_in(&disk, READ_KEYS)?).chunks_exact(8).map(big_endian).collect();
    let kind = scsi_list(&reserve_in(&disk, READ_RESERVATION)?).get(13).map(|kind| kind & 0xf);
    Ok(KeyList { keys, is_reserved: kind == Some(SCSI_TYPE) })
}

/// Whether the LUN at `device` has keys, and says that a power failure loses them. False if it does not say.
pub fn forgets_keys(device: &Path) -> bool {
    let forgets = |path: &Path| keys(path).is_ok_and(|list| !list.keys.is_empty()) && keeps_keys(path).is_ok_and(|keeps| !keeps);
    super::device::reachable_paths(device).first().is_some_and(|path| forgets(path))
}

fn keeps_keys(disk: &Path) -> io::Result<bool> {
    let disk = File::open(disk)?;
    let state = match nvme_report(&disk)? {
        Some((report, _)) => report[9],
        None => reserve_in(&disk, REPORT_CAPABILITIES)?[3],
    };
    Ok(state & 1 == 1)
}

fn reserve_in(disk: &File, action: u8) -> io::Result<Vec<u8>> {
    let ([high, low], mut reply) = ((REPLY_BYTES as u16).to_be_bytes(), vec![0; REPLY_BYTES]);
    passthrough::scsi_read(disk, &[RESERVE_IN, action, 0, 0, 0, 0, 0, high, low, 0], &mut reply)?;
    Ok(reply)
}

/// The reservation report, and whether it has long host identifiers: a controller accepts only one form. `None`: this is no namespace.
fn nvme_report(disk: &File) -> io::Result<Option<(Vec<u8>, bool)>> {
    if passthrough::nvme_namespace(disk).is_none() {
        return Ok(None);
    }
    let mut report = vec![0; REPLY_BYTES];
    for is_long in [true, false] {
        if NvmeCommand::new(RESERVATION_REPORT, [REPLY_BYTES as u32 / 4 - 1, u32::from(is_long)]).send(disk, &mut report)? == 0 {
            return Ok(Some((report, is_long)));
        }
    }
    Err(io::Error::other("the namespace refuses the reservation report"))
}

/// How many of these bytes have space in the pool, as a SCSI disk tells it (GET LBA STATUS). `block`: its sector size.
pub fn mapped_bytes(disk: &Path, block: u64, (offset, len): (u64, u64)) -> io::Result<u64> {
    let (disk, mut reply) = (File::open(disk)?, vec![0; REPLY_BYTES]);
    let (mut at, end, mut mapped) = (offset / block, (offset + len) / block, 0);
    while at < end {
        let command = [&[0x9e, 0x12][..], &at.to_be_bytes(), &(REPLY_BYTES as u32).to_be_bytes(), &[0, 0]].concat();
        reply.fill(0);
        passthrough::scsi_read(&disk, &command, &mut reply)?;
        let (next, found) = count_mapped(&reply, at, end);
        if next == at {
            return Err(io::Error::other("the disk does not describe this place"));
        }
        (at, mapped) = (next, mapped + found);
    }
    Ok(mapped * block)
}

fn big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// The entries of a reply to PERSISTENT RESERVE IN. Its length field counts also what did not fit.
fn scsi_list(reply: &[u8]) -> &[u8] {
    let (head, entries) = reply.split_at(8);
    &entries[..entries.len().min(big_endian(&head[4..]) as usize)]
}

fn nvme_keys(report: &[u8], is_long: bool) -> KeyList {
    let (entry, key_at) = if is_long { (64, 8) } else { (24, 16) };
    let count = usize::from(u16::from_le_bytes([report[5], report[6]]));
    // the header is as long as an entry
    let keys = report.chunks_exact(entry).skip(1).take(count).map(|one| big_endian(&one[key_at..key_at + 8]).swap_bytes());
    KeyList { keys: keys.collect(), is_reserved: report[4] == NVME_TYPE }
}

/// Follows the ranges of a reply to GET LBA STATUS from sector `at`. Returns how far they reach, and how many sectors of them have space.
fn count_mapped(reply: &[u8], mut at: u64, end: u64) -> (u64, u64) {
    let len = (big_endian(&reply[..4]) as usize).saturating_add(4).clamp(8, reply.len());
    let mut mapped = 0;
    for range in reply[8..len].chunks_exact(16) {
        let first = big_endian(&range[..8]);
        let last = first.saturating_add(big_endian(&range[8..12])).min(end);
        if first > at || last <= at {
            break;
        }
        // 1: deallocated. Anchored sectors keep their space
        mapped += if range[12] & 0xf == 1 { 0 } else { last - at };
        at = last;
    }
    (at, mapped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_that_claim_more_than_they_hold() {
        let mut reply = vec![0xff; 24];
        assert_eq!(scsi_list(&reply).len(), 16);
        reply[4..8].copy_from_slice(&8_u32.to_be_bytes());
        assert_eq!(scsi_list(&reply).len(), 8);
        assert_eq!(nvme_keys(&[0xff; 200], true).keys.len(), 2);
        assert_eq!(count_mapped(&[0xff; 40], 5, 9), (5, 0));
    }

    #[test]
    fn both_forms_of_the_nvme_report() {
        for (is_long, key_at) in [(true, 64 + 8), (false, 24 + 16)] {
            let mut report = vec![0; 256];
            (report[4], report[5], report[key_at], report[key_at + 1]) = (5, 1, 0x34, 0x12);
            assert_eq!(nvme_keys(&report, is_long), KeyList { keys: vec![0x1234], is_reserved: true });
        }
    }

    #[test]
    fn only_the_sectors_in_question_are_counted() {
        let range = |first: u64, count: u32, state: u8| [&first.to_be_bytes()[..], &count.to_be_bytes(), &[state, 0, 0, 0]].concat();
        let reply = [vec![0, 0, 0, 52, 0, 0, 0, 0], range(0, 16, 0), range(16, 16, 1), range(32, 1000, 2)].concat();
        assert_eq!(count_mapped(&reply, 8, 40), (40, 16));
    }
}
