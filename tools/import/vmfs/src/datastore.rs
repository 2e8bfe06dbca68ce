//! A datastore: its directories, its small files, and the extents of its virtual disks.

use crate::address::Table;
use crate::blocks::{Blocks, Map, Run};
use crate::directory::{self, Entry};
use crate::error::Result;
use crate::file::{File, Kind};
use crate::layout::Layout;
use crate::record::{Lun, Record};
use crate::volume::{Extent, Volume};
use std::ops::Range;

/// The largest file that [`Datastore::read`] accepts.
pub const MAX_SMALL_FILE_BYTES: u64 = 1 << 20;
const ROOT: u64 = 4;

/// An open datastore. Only the block maps of the system files are cached; everything else is read on each call.
#[derive(Debug)]
pub struct Datastore<'a, L> {
    blocks: Blocks<'a, L>,
}

impl<'a, L: Lun> Datastore<'a, L> {
    /// Opens the datastores on these LUNs, which may be in any order.
    ///
    /// # Errors
    /// A LUN holds no datastore, or a datastore spans a LUN that is not among them.
    pub fn open_all(luns: &'a [L]) -> Result<Vec<Self>> {
        let volumes = Volume::find(luns, |volume| Layout::read(volume).ok().map(|layout| layout.label))?;
        volumes.into_iter().map(|volume| Blocks::open(volume).map(|blocks| Self { blocks })).collect()
    }

    /// The datastore's name in VMware.
    pub fn label(&self) -> &str {
        &self.blocks.layout.label
    }

    /// The UUID, which is the datastore's directory name in /vmfs/volumes.
    pub fn uuid(&self) -> &str {
        &self.blocks.layout.uuid
    }

    /// The VMFS version, 5 or 6.
    pub fn version(&self) -> u8 {
        self.blocks.layout.sizes.version
    }

    /// The size of the datastore.
    pub fn bytes(&self) -> u64 {
        self.blocks.volume.bytes
    }

    /// The root directory.
    ///
    /// # Errors
    /// As for all functions below: see [`Error`](crate::Error).
    pub fn root(&self) -> Result<File> {
        self.descriptor(ROOT, self.blocks.layout.first_descriptor)
    }

    /// Reads the file that a directory entry refers to.
    pub fn file(&self, entry: &Entry) -> Result<File> {
        let file = self.descriptor(entry.address, entry.at)?;
        if file.id.generation != entry.generation {
            Err(file.record.unknown("the generation, which must match its directory,", file.id.generation))
        } else if file.kind == entry.kind {
            Ok(file)
        } else {
            Err(file.record.unknown("the address of a file of another type than its name says", entry.address))
        }
    }

    /// Reads the descriptor at `address`. `from` is the offset where the address was found, for error messages.
    fn descriptor(&self, address: u64, from: u64) -> Result<File> {
        let at = self.blocks.item(&Record { structure: "directory", at: from, bytes: Vec::new() }, address, &[Table::Descriptors])?;
        File::read(&self.blocks.volume, self.blocks.layout.sizes, address, at)
    }

    /// The entries of a directory, sorted by name.
    pub fn entries(&self, dir: &File) -> Result<Vec<Entry>> {
        let mut all = match self.version() {
            _ if dir.kind != Kind::Directory => {
                return Err(dir.record.unknown("the address of what should be a directory", dir.id.address));
            }
            5 => directory::read_vmfs5(&self.content(dir, directory::MAX_VMFS5_DIRECTORY_BYTES)?)?,
            _ => directory::read_vmfs6(&self.blocks, dir, &self.blocks.map(dir)?)?,
        };
        all.sort_by(|a, b| a.name.cmp(&b.name));
        match all.windows(2).find(|two| two[0].name == two[1].name) {
            Some(two) => Err(dir.record.unknown("the address of a name that the directory has twice", two[1].address)),
            None => Ok(all),
        }
    }

    /// Reads a file that has no holes and at most [`MAX_SMALL_FILE_BYTES`] bytes.
    pub fn read(&self, file: &File) -> Result<Vec<u8>> {
        self.content(file, MAX_SMALL_FILE_BYTES).map(|record| record.bytes)
    }

    fn content(&self, file: &File, max_bytes: u64) -> Result<Record> {
        let inline = &file.record.bytes[self.blocks.layout.sizes.inline..];
        let mut content = Record { structure: "file content", at: file.record.at, bytes: Vec::new() };
        if file.kind == Kind::Mapping || file.bytes > if file.levels.is_some() { max_bytes } else { inline.len() as u64 } {
            return Err(file.record.unknown("the length of what should be a small file", file.bytes));
        }
        if file.levels.is_none() {
            content.bytes.extend(&inline[..file.bytes as usize]);
            return Ok(content);
        }
        let map = self.blocks.map(file)?;
        for start in (0..file.bytes).step_by(file.block_bytes as usize) {
            let len = file.block_bytes.min(file.bytes - start);
            let at = map.locate(start, len).ok_or_else(|| file.record.unknown("the offset of a hole in a small file", start))?;
            content.bytes.extend(self.blocks.volume.read("block", at, len as usize)?.bytes);
        }
        Ok(content)
    }

    /// The extents of a file, which cover it from start to end. Adjacent extents are merged.
    pub fn extents(&self, file: &File) -> Result<Vec<Extent>> {
        let map = self.blocks.map(file)?;
        self.check(file, &map)?;
        let mut all: Vec<Extent> = Vec::new();
        let mut done = 0;
        let mut add = |extent: Extent| match all.last_mut() {
            _ if extent.bytes == 0 => {}
            Some(last) if last.location.map(|p| (p.lun, p.at + last.bytes)) == extent.location.map(|p| (p.lun, p.at)) => {
                last.bytes += extent.bytes
            }
            _ => all.push(extent),
        };
        for run in map.runs.iter().filter(|run| !run.is_unwritten) {
            add(Extent { bytes: run.start - done, location: None });
            done = file.bytes.min(run.start + run.bytes);
            self.blocks
                .volume
                .locate(run.at, done - run.start)
                .for_each(|(bytes, location)| add(Extent { bytes, location: Some(location) }));
        }
        add(Extent { bytes: file.bytes - done, location: None });
        Ok(all)
    }

    /// VMFS has no known checksums. These checks detect an address that is missing, duplicated, or points into the metadata.
    fn check(&self, file: &File, map: &Map) -> Result<()> {
        if map.counts.allocated != file.counts.allocated {
            return Err(file.record.unknown("the number of blocks, which must match its addresses,", file.counts.allocated));
        }
        if map.counts.unwritten != file.counts.unwritten {
            return Err(file.record.unknown("the number of unwritten blocks, which must match its addresses,", file.counts.unwritten));
        }
        let mut taken: Vec<Range<u64>> = map.runs.iter().map(Run::volume_range).collect();
        if file.block_bytes != self.blocks.layout.sizes.sub_block {
            taken.extend(self.blocks.reserved());
        }
        taken.sort_unstable_by_key(|range| (range.start, range.end));
        match taken.windows(2).find(|two| two[0].end > two[1].start) {
            Some(two) => Err(file.record.unknown("the offset of a block that is used twice", two[1].start)),
            None => Ok(()),
        }
    }
}
