//! Queries a SCSI disk or an NVMe namespace for its reservation keys and its provisioning status, which the kernel does not expose.
//!
//! No command here modifies the LUN, and no mount depends on the results. They are used only for reports.

use std::fs::File;
use std::io;
use std::path::Path;

use super::passthrough::{self, NvmeCommand};

/// The size of a reply buffer, enough for over 1,000 SCSI keys or 127 NVMe keys.
const REPLY_BYTES: usize = 8 << 10;
const PERSISTENT_RESERVE_IN: u8 = 0x5e;
const READ_KEYS: u8 = 0;
const READ_RESERVATION: u8 = 1;
const REPORT_CAPABILITIES: u8 = 2;
const RESERVATION_REPORT: u32 = 0x0e;
const SERVICE_ACTION_IN_16: u8 = 0x9e;
const GET_LBA_STATUS: u8 = 0x12;
/// The provisioning status of an LBA range that has no space allocated.
const DEALLOCATED: u8 = 1;
const SCSI_WRITE_EXCLUSIVE_ALL_REGISTRANTS: u8 = 7;
const NVME_WRITE_EXCLUSIVE_ALL_REGISTRANTS: u8 = 5;

/// The persistent reservation state that a LUN reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyList {
    /// One key per registration. SCSI registers each path, and NVMe each host.
    pub keys: Vec<u64>,
    /// The LUN is reserved as "write exclusive, all registrants".
    pub is_reserved: bool,
}

/// The reply to an NVMe Reservation Report.
struct NvmeReport {
    data: Vec<u8>,
    /// The report uses the extended data structure, with 128-bit host identifiers.
    is_extended: bool,
}

/// Reads the keys through the path `disk`.
pub fn keys(disk: &Path) -> io::Result<KeyList> {
    let disk = File::open(disk)?;
    if let Some(report) = nvme_report(&disk)? {
        return Ok(nvme_keys(&report.data, report.is_extended));
    }
    let keys = scsi_list(&reserve_in(&disk, READ_KEYS)?).chunks_exact(8).map(big_endian).collect();
    let kind = scsi_list(&reserve_in(&disk, READ_RESERVATION)?).get(13).map(|kind| kind & 0xf);
    Ok(KeyList { keys, is_reserved: kind == Some(SCSI_WRITE_EXCLUSIVE_ALL_REGISTRANTS) })
}

/// Whether the LUN at `device` has keys that do not persist through a power loss (PTPL). Returns `false` if the LUN does not report this.
pub fn forgets_keys(device: &Path) -> bool {
    let forgets = |path: &Path| keys(path).is_ok_and(|list| !list.keys.is_empty()) && keeps_keys(path).is_ok_and(|keeps| !keeps);
    super::device::reachable_paths(device).first().is_some_and(|path| forgets(path))
}

fn keeps_keys(disk: &Path) -> io::Result<bool> {
    let disk = File::open(disk)?;
    let state = match nvme_report(&disk)? {
        Some(report) => report.data[9],
        None => reserve_in(&disk, REPORT_CAPABILITIES)?[3],
    };
    Ok(state & 1 == 1)
}

fn reserve_in(disk: &File, action: u8) -> io::Result<Vec<u8>> {
    let [high, low] = (REPLY_BYTES as u16).to_be_bytes();
    let mut reply = vec![0; REPLY_BYTES];
    passthrough::scsi_read(disk, &[PERSISTENT_RESERVE_IN, action, 0, 0, 0, 0, 0, high, low, 0], &mut reply)?;
    Ok(reply)
}

/// Requests the reservation report in both formats, because a controller accepts only one. Returns `None` if `disk` is not an NVMe namespace.
fn nvme_report(disk: &File) -> io::Result<Option<NvmeReport>> {
    if passthrough::nvme_namespace(disk).is_none() {
        return Ok(None);
    }
    let mut report = vec![0; REPLY_BYTES];
    for is_extended in [true, false] {
        if NvmeCommand::new(RESERVATION_REPORT, [REPLY_BYTES as u32 / 4 - 1, u32::from(is_extended)]).send(disk, &mut report)? == 0 {
            return Ok(Some(NvmeReport { data: report, is_extended }));
        }
    }
    Err(io::Error::other("the namespace rejected the Reservation Report command"))
}

/// How many bytes of a range are allocated on a thin-provisioned SCSI disk, according to GET LBA STATUS. `block` is the disk's sector size.
pub fn mapped_bytes(disk: &Path, block: u64, (offset, len): (u64, u64)) -> io::Result<u64> {
    let disk = File::open(disk)?;
    let mut reply = vec![0; REPLY_BYTES];
    let mut at = offset / block;
    let end = (offset + len) / block;
    let mut mapped = 0;
    while at < end {
        let command =
            [&[SERVICE_ACTION_IN_16, GET_LBA_STATUS][..], &at.to_be_bytes(), &(REPLY_BYTES as u32).to_be_bytes(), &[0, 0]].concat();
        reply.fill(0);
        passthrough::scsi_read(&disk, &command, &mut reply)?;
        let (next, found) = count_mapped(&reply, at, end);
        if next == at {
            return Err(io::Error::other("GET LBA STATUS returned no descriptor for this range"));
        }
        at = next;
        mapped += found;
    }
    Ok(mapped * block)
}

fn big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// The entries of a reply to PERSISTENT RESERVE IN. The reply's length field includes entries that did not fit into the buffer.
fn scsi_list(reply: &[u8]) -> &[u8] {
    let (head, entries) = reply.split_at(8);
    &entries[..entries.len().min(big_endian(&head[4..]) as usize)]
}

fn nvme_keys(report: &[u8], is_extended: bool) -> KeyList {
    let entry_bytes = if is_extended { 64 } else { 24 };
    let key_offset = if is_extended { 8 } else { 16 };
    let count = usize::from(u16::from_le_bytes([report[5], report[6]]));
    // The header has the same size as an entry.
    let keys = report.chunks_exact(entry_bytes).skip(1).take(count).map(|one| big_endian(&one[key_offset..key_offset + 8]).swap_bytes());
    KeyList { keys: keys.collect(), is_reserved: report[4] == NVME_WRITE_EXCLUSIVE_ALL_REGISTRANTS }
}

/// Walks the descriptors of a GET LBA STATUS reply from sector `at`. Returns the sector where they end, and the number of allocated sectors.
fn count_mapped(reply: &[u8], mut at: u64, end: u64) -> (u64, u64) {
    let len = (big_endian(&reply[..4]) as usize).saturating_add(4).clamp(8, reply.len());
    let mut mapped = 0;
    for range in reply[8..len].chunks_exact(16) {
        let first = big_endian(&range[..8]);
        let last = first.saturating_add(big_endian(&range[8..12])).min(end);
        if first > at || last <= at {
            break;
        }
        // Anchored sectors keep their space, so they count as mapped.
        mapped += if range[12] & 0xf == DEALLOCATED { 0 } else { last - at };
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
        for (is_extended, key_offset) in [(true, 64 + 8), (false, 24 + 16)] {
            let mut report = vec![0; 256];
            report[4..6].copy_from_slice(&[5, 1]);
            report[key_offset..key_offset + 2].copy_from_slice(&[0x34, 0x12]);
            assert_eq!(nvme_keys(&report, is_extended), KeyList { keys: vec![0x1234], is_reserved: true });
        }
    }

    #[test]
    fn only_the_sectors_in_question_are_counted() {
        let range = |first: u64, count: u32, state: u8| [&first.to_be_bytes()[..], &count.to_be_bytes(), &[state, 0, 0, 0]].concat();
        let reply = [vec![0, 0, 0, 52, 0, 0, 0, 0], range(0, 16, 0), range(16, 16, 1), range(32, 1000, 2)].concat();
        assert_eq!(count_mapped(&reply, 8, 40), (40, 16));
    }
}
