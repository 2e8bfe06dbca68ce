//! Queries a SCSI disk or an NVMe namespace for its reservation keys and its provisioning status, which the kernel does not expose.
//!
//! No command here modifies the LUN. Devices are opened read-only, because udev raises a change event whenever a writer closes one.

use std::fs::File;
use std::io;
use std::path::Path;

use super::passthrough::{self, NvmeCommand};

/// The size of a reply buffer. It holds over 1,000 SCSI keys or 127 NVMe keys; a longer list is requested again with a larger one.
const REPLY_BYTES: usize = 8 << 10;
const PERSISTENT_RESERVE_IN: u8 = 0x5e;
const READ_KEYS: u8 = 0;
const READ_RESERVATION: u8 = 1;
const REPORT_CAPABILITIES: u8 = 2;
const RESERVATION_REPORT: u32 = 0x0e;
const IDENTIFY: u32 = 0x06;
/// The offset of RESCAP, the reservation capabilities, in the reply to Identify Namespace.
const RESCAP_OFFSET: usize = 31;
/// The NVMe status codes "invalid command opcode" and "invalid field in command".
const NVME_NOT_IMPLEMENTED: [u32; 2] = [1, 2];
/// The reply to a Reservation Report in the format that the controller does not use.
const NVME_HOST_ID_INCONSISTENT: u32 = 0x18;
/// The largest entry of an NVMe Reservation Report. The header has the same size.
const NVME_EXTENDED_ENTRY_BYTES: usize = 64;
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
    /// The LUN has a reservation of another type, which Luna never takes.
    pub has_other_reservation: bool,
    /// Increases with each change of the registrations, and starts again from 0 when the target restarts.
    pub generation: u32,
}

impl KeyList {
    /// How many registrations have this key.
    pub fn count(&self, key: u64) -> usize {
        self.keys.iter().filter(|listed| **listed == key).count()
    }
}

/// The reply to an NVMe Reservation Report.
struct NvmeReport {
    data: Vec<u8>,
    /// The report uses the extended data structure, with 128-bit host identifiers.
    is_extended: bool,
}

/// Reads the keys through the path `disk`. This works on a standby path too.
///
/// # Errors
/// The kind is `Unsupported` only if the device says that it has no reservations.
pub fn keys(disk: &Path) -> io::Result<KeyList> {
    let disk = File::open(disk)?;
    if let Some(report) = nvme_report(&disk)? {
        return Ok(nvme_keys(&report.data, report.is_extended));
    }
    let keys = reserve_in(&disk, READ_KEYS).map_err(|error| match error.raw_os_error() {
        Some(libc::ENOTTY | libc::EINVAL) => io::Error::new(io::ErrorKind::Unsupported, "it is neither a SCSI disk nor an NVMe namespace"),
        _ => error,
    })?;
    let kind = scsi_list(&reserve_in(&disk, READ_RESERVATION)?).get(13).map(|kind| kind & 0xf);
    Ok(KeyList {
        keys: scsi_list(&keys).as_chunks().0.iter().copied().map(u64::from_be_bytes).collect(),
        is_reserved: kind == Some(SCSI_WRITE_EXCLUSIVE_ALL_REGISTRANTS),
        has_other_reservation: kind.is_some_and(|kind| kind != SCSI_WRITE_EXCLUSIVE_ALL_REGISTRANTS),
        generation: big_endian(&keys[..4]) as u32,
    })
}

/// Whether the LUN claims that it can keep its keys through a power loss (PTPL_C in SCSI, bit 0 of RESCAP in NVMe).
pub(crate) fn can_persist_keys(disk: &File) -> io::Result<bool> {
    if passthrough::nvme_namespace(disk).is_none() {
        return Ok(reserve_in(disk, REPORT_CAPABILITIES)?[2] & 1 == 1);
    }
    let mut namespace = vec![0; 4096];
    match NvmeCommand::new(IDENTIFY, [0, 0]).send_admin(disk, &mut namespace)? {
        0 => Ok(namespace[RESCAP_OFFSET] & 1 == 1),
        status => Err(io::Error::other(format!("the controller rejected Identify Namespace (status 0x{status:x})"))),
    }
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
    let read = |len: u16| {
        let [high, low] = len.to_be_bytes();
        let mut reply = vec![0; len.into()];
        passthrough::scsi_read(disk, &[PERSISTENT_RESERVE_IN, action, 0, 0, 0, 0, 0, high, low, 0], &mut reply).map(|()| reply)
    };
    let reply = read(REPLY_BYTES as u16)?;
    let is_truncated = action == READ_KEYS && big_endian(&reply[4..8]) + 8 > REPLY_BYTES as u64;
    if is_truncated { read(u16::MAX - 7) } else { Ok(reply) }
}

/// Requests the reservation report in both formats, because a controller accepts only one. Returns `None` if `disk` is not an NVMe namespace.
fn nvme_report(disk: &File) -> io::Result<Option<NvmeReport>> {
    if passthrough::nvme_namespace(disk).is_none() {
        return Ok(None);
    }
    let mut temporary_status = None;
    for is_extended in [true, false] {
        let read = |data: &mut [u8]| NvmeCommand::new(RESERVATION_REPORT, [data.len() as u32 / 4 - 1, is_extended.into()]).send(disk, data);
        let mut data = vec![0; REPLY_BYTES];
        let mut status = read(&mut data)?;
        let needed_bytes = (nvme_key_count(&data) + 1) * NVME_EXTENDED_ENTRY_BYTES;
        if status == 0 && needed_bytes > data.len() {
            data.resize(needed_bytes, 0);
            status = read(&mut data)?;
        }
        if status == 0 {
            return Ok(Some(NvmeReport { data, is_extended }));
        }
        if status & 0x7ff != NVME_HOST_ID_INCONSISTENT && !NVME_NOT_IMPLEMENTED.contains(&(status & 0x7ff)) {
            temporary_status = Some(status);
        }
    }
    Err(match temporary_status {
        Some(status) => io::Error::other(format!("the namespace rejected the Reservation Report command (status 0x{status:x})")),
        None => io::Error::new(io::ErrorKind::Unsupported, "the namespace does not implement the Reservation Report command"),
    })
}

fn nvme_key_count(report: &[u8]) -> usize {
    u16::from_le_bytes([report[5], report[6]]).into()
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
    let entry_bytes = if is_extended { NVME_EXTENDED_ENTRY_BYTES } else { 24 };
    let key_offset = if is_extended { 8 } else { 16 };
    let count = nvme_key_count(report);
    // The header has the same size as an entry.
    let keys = report.chunks_exact(entry_bytes).skip(1).take(count).map(|one| big_endian(&one[key_offset..key_offset + 8]).swap_bytes());
    KeyList {
        keys: keys.collect(),
        is_reserved: report[4] == NVME_WRITE_EXCLUSIVE_ALL_REGISTRANTS,
        has_other_reservation: ![0, NVME_WRITE_EXCLUSIVE_ALL_REGISTRANTS].contains(&report[4]),
        generation: u32::from_le_bytes([report[0], report[1], report[2], report[3]]),
    }
}

/// Walks the descriptors of a GET LBA STATUS reply from sector `at`. Returns the sector where they end, and the number of allocated sectors.
fn count_mapped(reply: &[u8], mut at: u64, end: u64) -> (u64, u64) {
    let len = (big_endian(&reply[..4]) as usize).saturating_add(4).clamp(8, reply.len());
    let mut mapped = 0;
    for range in reply[8..len].as_chunks::<16>().0 {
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
            report[..6].copy_from_slice(&[9, 0, 0, 0, 5, 1]);
            report[key_offset..key_offset + 2].copy_from_slice(&[0x34, 0x12]);
            let expected = KeyList { keys: vec![0x1234], is_reserved: true, has_other_reservation: false, generation: 9 };
            assert_eq!(nvme_keys(&report, is_extended), expected);
        }
    }

    #[test]
    fn only_the_sectors_in_question_are_counted() {
        let range = |first: u64, count: u32, state: u8| [&first.to_be_bytes()[..], &count.to_be_bytes(), &[state, 0, 0, 0]].concat();
        let reply = [vec![0, 0, 0, 52, 0, 0, 0, 0], range(0, 16, 0), range(16, 16, 1), range(32, 1000, 2)].concat();
        assert_eq!(count_mapped(&reply, 8, 40), (40, 16));
    }
}
