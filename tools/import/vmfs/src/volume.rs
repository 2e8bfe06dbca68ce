//! The address space of a datastore, which VMware's volume manager assembles from partitions on one or more LUNs.
//!
//! Invariant: the extents of a [`Volume`] cover it from start to end, each lies inside its partition, and none overlap.

use crate::error::{Error, Result};
use crate::partition;
use crate::record::{self, Lun, MIB, Record, SECTOR};
use std::ops::Range;

/// The magic number of the partition header, which starts at 1 MiB.
const MAGIC: u64 = 0xc001_d00d;
/// The area after the header, which holds the volume descriptors and ends with the names of the LUNs.
const VOLUME_TABLE_BYTES: u64 = 512 << 10;
const NAME_BYTES: usize = 256;
const MAX_MEMBERS: usize = 32;
/// Up to eight extent tables follow, each preceded by a bitmap.
const MAX_TABLES: u64 = 8;
const TABLE_ENTRIES: u64 = 8192;
const ENTRY_BYTES: u64 = 128;
const MAX_VOLUME_BYTES: u64 = 64 << 40;

/// A byte offset on one of the LUNs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    /// An index into the LUNs that the datastore was opened with.
    pub lun: usize,
    /// The offset from the start of the LUN, not of the partition.
    pub at: u64,
}

/// A contiguous range of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The length of the range.
    pub bytes: u64,
    /// Where the data is, or `None` if the range reads as zeros.
    pub location: Option<Location>,
}

#[derive(Clone, Copy, Debug)]
struct VolumeExtent {
    start: u64,
    bytes: u64,
    location: Location,
}

/// A partition that is a member of a volume.
struct Member {
    lun: usize,
    id: String,
    description: Record,
    /// The names of all members. Only the first member stores them.
    names: Vec<String>,
    extents: Vec<VolumeExtent>,
}

/// The address space.
#[derive(Debug)]
pub(crate) struct Volume<'a, L> {
    luns: &'a [L],
    extents: Vec<VolumeExtent>,
    pub(crate) bytes: u64,
    /// The volume's UUID, and a number that changes when ESXi resignatures an array snapshot.
    pub(crate) id: Vec<u8>,
}

impl Member {
    /// Returns `None` if the partition has no volume manager header.
    fn read(lun: &impl Lun, index: usize, range: &Range<u64>) -> Result<Option<Self>> {
        let head = Record::read(lun, "partition header", range.start + MIB, 512)?;
        if head.number(0, 4) != MAGIC {
            return Ok(None);
        }
        let is_new = head.known("the version", (4, 4), |version| matches!(version, 5 | 6))? == 6;
        head.require("the sector size", (0x5a, 4), SECTOR)?;
        head.require("the number of volumes", (0x66, 4), 1)?;
        head.require("the offset of further tables", (0xc2, 8), 0)?;
        if is_new {
            head.require("the metadata alignment", (0xca, 4), 4096)?;
            head.require("the kind of volume (1: the system volume of ESXi)", (0xd2, 4), 0)?;
        }
        let (unit, bitmap) = if is_new { (4096, 4096) } else { (512, 1024) };
        let description = Record::read(lun, "volume descriptor", head.at + unit, 512)?;
        description.require("the state (2, 3: ESXi gives it a new signature)", (0x10, 4), 1)?;
        let count = description.known("the number of LUNs", (0x90, 4), |count| (1..=MAX_MEMBERS as u64).contains(&count))? as usize;
        let tables = head.at + unit + VOLUME_TABLE_BYTES;
        let list = Record::read(lun, "LUN name table", tables - (MAX_MEMBERS * NAME_BYTES) as u64, MAX_MEMBERS * NAME_BYTES)?;
        let names = (0..count).map(|n| list.text(n * NAME_BYTES, NAME_BYTES)).collect();
        let mut member = Self { lun: index, id: head.uuid(0x82), description, names, extents: Vec::new() };
        let capacity = head.known("the number of tables", (0xbe, 4), |tables| tables <= MAX_TABLES)?.max(1) * TABLE_ENTRIES;
        let entries = head.known("the number of extents", (0x6a, 4), |entries| entries <= capacity)?;
        for n in 0..entries.div_ceil(TABLE_ENTRIES) {
            let at = tables + bitmap + n * (bitmap + TABLE_ENTRIES * ENTRY_BYTES);
            let count = TABLE_ENTRIES.min(entries - n * TABLE_ENTRIES);
            member.add_extents(&Record::read(lun, "extent table", at, (count * ENTRY_BYTES) as usize)?, range)?;
        }
        if let Some(first) = member.extents.iter().map(|extent| extent.location.at - range.start).min() {
            head.require("the start of the data, which must match its first extent,", (0x7a, 8), first)?;
        }
        Ok(Some(member))
    }

    fn add_extents(&mut self, table: &Record, range: &Range<u64>) -> Result<()> {
        let size = range.end - range.start;
        for at in (0..table.bytes.len()).step_by(ENTRY_BYTES as usize) {
            if table.known("the state of an extent", (at, 1), |state| state <= 1)? == 0 {
                continue;
            }
            table.require("the volume of an extent", (at + 5, 4), self.description.number(0x70, 4))?;
            let location = table
                .known("the offset of an extent", (at + 9, 8), |location| location % MIB == 0 && (2 * MIB..size).contains(&location))?;
            let start = table.known("the start of an extent", (at + 0x11, 8), |start| start % MIB == 0 && start < MAX_VOLUME_BYTES)?;
            let fits = |bytes| bytes % MIB == 0 && (1..=size - location).contains(&bytes);
            let bytes = table.known("the length of an extent, which must end inside the partition,", (at + 0x19, 8), fits)?;
            self.extents.push(VolumeExtent { start, bytes, location: Location { lun: self.lun, at: range.start + location } });
        }
        Ok(())
    }

    fn volume_id(&self) -> &[u8] {
        &self.description.bytes[0x54..0x68]
    }
}

impl<'a, L: Lun> Volume<'a, L> {
    /// Finds the volumes on these LUNs. `label` names an incomplete volume in the error message, if its first LUN is present.
    pub(crate) fn find(luns: &'a [L], label: impl Fn(&Self) -> Option<String>) -> Result<Vec<Self>> {
        let mut groups: Vec<Vec<Member>> = Vec::new();
        for (index, lun) in luns.iter().enumerate() {
            let ranges = if lun.bytes() > 4 * MIB { partition::find(lun)? } else { Vec::new() };
            let members = ranges.iter().filter_map(|range| Member::read(lun, index, range).transpose()).collect::<Result<Vec<_>>>()?;
            if members.is_empty() {
                return Err(Error::NotVmfs(lun.name()));
            }
            for member in members {
                match groups.iter_mut().find(|group| group[0].volume_id() == member.volume_id()) {
                    Some(group) => match group.iter().find(|other| other.id == member.id) {
                        Some(other) => return Err(Error::Twice(luns[other.lun].name(), lun.name())),
                        None => group.push(member),
                    },
                    None => groups.push(vec![member]),
                }
            }
        }
        groups.iter_mut().map(|members| Self::join(luns, members, &label)).collect()
    }

    fn join(luns: &'a [L], members: &mut [Member], label: impl Fn(&Self) -> Option<String>) -> Result<Self> {
        members.sort_by_key(|member| member.description.number(0x78, 8));
        let first = &members[0];
        let mut extents = members.iter().flat_map(|member| member.extents.clone()).collect::<Vec<_>>();
        let description = &first.description;
        extents.sort_by_key(|extent| extent.location);
        let overlaps =
            |two: &&[VolumeExtent]| two[0].location.lun == two[1].location.lun && two[0].location.at + two[0].bytes > two[1].location.at;
        if let Some(two) = extents.windows(2).find(overlaps) {
            return Err(description.unknown("an offset shared by two extents", two[1].location.at));
        }
        extents.sort_by_key(|extent| extent.start);
        let mut volume = Self { luns, extents: Vec::new(), bytes: 0, id: first.volume_id().to_vec() };
        for extent in &extents {
            if extent.start == volume.bytes {
                volume.extents.push(*extent);
                volume.bytes += extent.bytes;
            }
        }
        let is_first = description.number(0x78, 8) == 0;
        let has = description.number(0x90, 4) as usize;
        if members.len() < has {
            let datastore = label(&volume).unwrap_or_else(|| format!("the datastore on {}", luns[first.lun].name()));
            let names = if is_first { first.names[1..].to_vec() } else { Vec::new() };
            return Err(Error::Missing { datastore, has, given: members.len(), names });
        }
        description.require("the number of LUNs", (0x90, 4), members.len() as u64)?;
        if volume.extents.len() < extents.len() {
            return Err(description.unknown("the offset where its extents do not fit together", volume.bytes));
        }
        description.require("the size, which must match its extents,", (0, 8), volume.bytes)?;
        Ok(volume)
    }

    /// Maps a range inside the volume to lengths and locations on the LUNs.
    pub(crate) fn locate(&self, start: u64, bytes: u64) -> impl Iterator<Item = (u64, Location)> {
        let first = self.extents.partition_point(|e| e.start + e.bytes <= start);
        let end = start + bytes;
        self.extents[first..].iter().take_while(move |e| e.start < end).map(move |e| {
            let from = start.max(e.start);
            (end.min(e.start + e.bytes) - from, Location { lun: e.location.lun, at: e.location.at + (from - e.start) })
        })
    }

    pub(crate) fn read(&self, structure: &'static str, at: u64, len: usize) -> Result<Record> {
        if at.checked_add(len as u64).is_none_or(|end| end > self.bytes) {
            return Err(Error::Unknown { structure, at, what: "the size of the datastore, which ends before it,", found: self.bytes });
        }
        let mut bytes = vec![0; len];
        let mut done = 0;
        for (len, location) in self.locate(at, len as u64) {
            record::read(&self.luns[location.lun], &mut bytes[done..done + len as usize], location.at)?;
            done += len as usize;
        }
        Ok(Record { structure, at, bytes })
    }
}
