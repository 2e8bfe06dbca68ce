//! The qcow2 version 3 header of an export, with the header extension that says which snapshot the file holds.
//!
//! Invariants:
//! - The header, its extensions and the name of the backing file fit into [`HEADER_BYTES`], the smallest cluster that an export has.
//! - [`parse`] accepts any bytes: it never reads outside of them, and allocates no more than their length.
//! - The extension counts only while [`AUTOCLEAR_UNMODIFIED`] is set. The specification makes every program clear the autoclear bits that it
//!   does not know before it writes to a file, whereas QEMU preserves unknown extensions.

use super::compression::Compression;
use super::geometry::{Geometry, REFCOUNT_ORDER};
use std::{
    ffi::OsStr,
    fmt,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

pub(super) const HEADER_BYTES: usize = 4096;
/// The limit of the specification.
pub(super) const MAX_BACKING_NAME_BYTES: usize = 1023;
/// QEMU ignores a partial sector at the end of a qcow2 image, so the virtual size is rounded up.
pub const SECTOR_BYTES: u64 = 512;

const MAGIC: [u8; 4] = *b"QFI\xfb";
const VERSION: u32 = 3;
/// The length of the fields that version 3 requires.
const FIXED_BYTES: u32 = 104;
/// The field `compression_type` follows those, padded to eight bytes.
const COMPRESSION_TYPE_ZSTD: [u8; 8] = [1, 0, 0, 0, 0, 0, 0, 0];
const INCOMPATIBLE_COMPRESSION_TYPE: u64 = 1 << 3;
const INCOMPATIBLE_EXTENDED_L2: u64 = 1 << 4;
/// QEMU assigns these bits from the other end.
const AUTOCLEAR_UNMODIFIED: u64 = 1 << 63;
const EXTENSION_END: u32 = 0;
const EXTENSION_BACKING_FORMAT: u32 = 0xe279_2aca;
/// Holds the length of the file, the [`Identity`] of its snapshot and, in an incremental export, that of the base.
const EXTENSION_LUNA: u32 = u32::from_be_bytes(*b"LUNA");
const EXTENSION_ALIGNMENT: usize = 8;

/// Identifies a snapshot, whatever its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    pub volume: u128,
    pub inode: u64,
    pub generation: u64,
    pub size: u64,
    /// A volume that was reverted to an array snapshot hands out the same inodes and generations again.
    pub mtime_ns: i64,
}

/// The file that an incremental export builds on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Backing {
    /// Relative to the directory of the export.
    pub name: PathBuf,
    pub snapshot: Identity,
}

/// What an export says about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Description {
    pub snapshot: Identity,
    pub backing: Option<Backing>,
    pub file_bytes: u64,
}

/// Where the writer has put the tables.
pub(super) struct Layout {
    pub geometry: Geometry,
    pub compression: Option<Compression>,
    pub l1_offset: u64,
    pub l1_entries: u32,
    pub refcount_table_offset: u64,
    pub refcount_table_clusters: u32,
    pub file_bytes: u64,
}

/// Why a file is not an export that another one can build on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Defect {
    NotQcow2,
    Foreign,
    Modified,
    Damaged,
}

impl fmt::Display for Defect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotQcow2 => "is not a qcow2 file",
            Self::Foreign => "was not written by 'luna export'",
            Self::Modified => "has been opened for writing since its export, by a VM or by qemu-img",
            Self::Damaged => "has a damaged header",
        })
    }
}

impl Identity {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.volume.to_be_bytes());
        out.extend(self.inode.to_be_bytes());
        out.extend(self.generation.to_be_bytes());
        out.extend(self.size.to_be_bytes());
        out.extend(self.mtime_ns.to_be_bytes());
    }

    fn parse(fields: &mut Fields<'_>) -> Result<Self, Defect> {
        Ok(Self {
            volume: u128::from_be_bytes(fields.array()?),
            inode: fields.u64()?,
            generation: fields.u64()?,
            size: fields.u64()?,
            mtime_ns: i64::from_be_bytes(fields.array()?),
        })
    }
}

fn push_extension(out: &mut Vec<u8>, kind: u32, data: &[u8]) {
    out.extend(kind.to_be_bytes());
    out.extend((data.len() as u32).to_be_bytes());
    out.extend(data);
    out.resize(out.len().next_multiple_of(EXTENSION_ALIGNMENT), 0);
}

pub(super) fn encode(layout: &Layout, snapshot: &Identity, backing: Option<&Backing>) -> Vec<u8> {
    let mut own = layout.file_bytes.to_be_bytes().to_vec();
    snapshot.encode(&mut own);
    let mut extensions = Vec::new();
    if let Some(backing) = backing {
        backing.snapshot.encode(&mut own);
        push_extension(&mut extensions, EXTENSION_BACKING_FORMAT, b"qcow2");
    }
    push_extension(&mut extensions, EXTENSION_LUNA, &own);
    push_extension(&mut extensions, EXTENSION_END, &[]);

    let name = backing.map_or(&[][..], |backing| backing.name.as_os_str().as_bytes());
    let mut incompatible = if layout.geometry.has_subclusters { INCOMPATIBLE_EXTENDED_L2 } else { 0 };
    let mut optional_fields = &[][..];
    if layout.compression == Some(Compression::Zstd) {
        incompatible |= INCOMPATIBLE_COMPRESSION_TYPE;
        optional_fields = &COMPRESSION_TYPE_ZSTD;
    }
    let header_length = FIXED_BYTES + optional_fields.len() as u32;
    let name_offset = if name.is_empty() { 0 } else { u64::from(header_length) + extensions.len() as u64 };
    let mut out = MAGIC.to_vec();
    out.extend(VERSION.to_be_bytes());
    out.extend(name_offset.to_be_bytes());
    out.extend((name.len() as u32).to_be_bytes());
    out.extend(layout.geometry.cluster_bits.to_be_bytes());
    out.extend(snapshot.size.next_multiple_of(SECTOR_BYTES).to_be_bytes());
    out.extend([0; 4]); // crypt_method
    out.extend(layout.l1_entries.to_be_bytes());
    out.extend(layout.l1_offset.to_be_bytes());
    out.extend(layout.refcount_table_offset.to_be_bytes());
    out.extend(layout.refcount_table_clusters.to_be_bytes());
    out.extend([0; 12]); // nb_snapshots, snapshots_offset
    out.extend(incompatible.to_be_bytes());
    out.extend([0; 8]); // compatible_features
    out.extend(AUTOCLEAR_UNMODIFIED.to_be_bytes());
    out.extend(REFCOUNT_ORDER.to_be_bytes());
    out.extend(header_length.to_be_bytes());
    out.extend(optional_fields);
    out.extend(extensions);
    out.extend(name);
    out
}

/// Reads big-endian fields, one after the other.
struct Fields<'a> {
    rest: &'a [u8],
}

impl<'a> Fields<'a> {
    fn at(bytes: &'a [u8], offset: u64) -> Result<Self, Defect> {
        let rest = usize::try_from(offset).ok().and_then(|offset| bytes.get(offset..));
        rest.map(|rest| Self { rest }).ok_or(Defect::Damaged)
    }

    fn bytes(&mut self, length: usize) -> Result<&'a [u8], Defect> {
        self.rest.split_off(..length).ok_or(Defect::Damaged)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Defect> {
        self.bytes(N)?.try_into().map_err(|_| Defect::Damaged)
    }

    fn u32(&mut self) -> Result<u32, Defect> {
        self.array().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Result<u64, Defect> {
        self.array().map(u64::from_be_bytes)
    }
}

fn find_own_extension(mut extensions: Fields<'_>) -> Result<Fields<'_>, Defect> {
    loop {
        let kind = extensions.u32()?;
        let length = extensions.u32()? as usize;
        let rest = extensions.bytes(length)?;
        match kind {
            EXTENSION_END => return Err(Defect::Foreign),
            EXTENSION_LUNA => return Ok(Fields { rest }),
            _ => extensions.bytes(length.next_multiple_of(EXTENSION_ALIGNMENT) - length)?,
        };
    }
}

/// Parses the first [`HEADER_BYTES`] of a file, or all of a shorter one.
pub(super) fn parse(bytes: &[u8]) -> Result<Description, Defect> {
    let mut fields = Fields { rest: bytes.strip_prefix(&MAGIC).ok_or(Defect::NotQcow2)? };
    if fields.u32()? != VERSION {
        return Err(Defect::Foreign);
    }
    let name_offset = fields.u64()?;
    let name_length = fields.u32()? as usize;
    fields.bytes(4)?; // cluster_bits
    let virtual_size = fields.u64()?;
    fields.bytes(56)?; // crypt_method to compatible_features
    let autoclear = fields.u64()?;
    fields.bytes(4)?; // refcount_order
    let header_length = fields.u32()?;

    let mut own = find_own_extension(Fields::at(bytes, header_length.into())?)?;
    if autoclear & AUTOCLEAR_UNMODIFIED == 0 {
        return Err(Defect::Modified);
    }
    let file_bytes = own.u64()?;
    let snapshot = Identity::parse(&mut own)?;
    let backing = match name_offset {
        0 => None,
        _ if !(1..=MAX_BACKING_NAME_BYTES).contains(&name_length) => return Err(Defect::Damaged),
        _ => {
            let name = OsStr::from_bytes(Fields::at(bytes, name_offset)?.bytes(name_length)?);
            Some(Backing { name: Path::new(name).to_owned(), snapshot: Identity::parse(&mut own)? })
        }
    };
    let is_consistent = own.rest.is_empty() && snapshot.size.checked_next_multiple_of(SECTOR_BYTES) == Some(virtual_size);
    is_consistent.then_some(Description { snapshot, backing, file_bytes }).ok_or(Defect::Damaged)
}

/// What a reader needs to find the data.
pub(super) struct Tables {
    pub geometry: Geometry,
    /// Of its compressed clusters, if it has any.
    pub compression: Compression,
    pub virtual_size: u64,
    pub l1_offset: u64,
}

/// For a header that [`parse`] has accepted.
pub(super) fn parse_tables(bytes: &[u8]) -> Result<Tables, Defect> {
    let mut fields = Fields { rest: bytes };
    fields.bytes(20)?; // magic to backing_file_size
    let cluster_bits = fields.u32()?;
    let virtual_size = fields.u64()?;
    fields.bytes(8)?; // crypt_method, l1_size
    let l1_offset = fields.u64()?;
    fields.bytes(24)?; // refcount_table_offset to snapshots_offset
    let incompatible = fields.u64()?;
    let geometry = Geometry { cluster_bits, has_subclusters: incompatible & INCOMPATIBLE_EXTENDED_L2 != 0 };
    let compression = if incompatible & INCOMPATIBLE_COMPRESSION_TYPE == 0 { Compression::Deflate } else { Compression::Zstd };
    geometry.is_possible_for(virtual_size).then_some(Tables { geometry, compression, virtual_size, l1_offset }).ok_or(Defect::Damaged)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fastrand::Rng;

    fn random_identity(rng: &mut Rng) -> Identity {
        Identity { volume: rng.u128(..), inode: rng.u64(..), generation: rng.u64(..), size: rng.u64(..1 << 60), mtime_ns: rng.i64(..) }
    }

    fn random_description(rng: &mut Rng) -> Description {
        let length = if rng.bool() { MAX_BACKING_NAME_BYTES } else { rng.usize(1..40) };
        let mut name = vec![0; length];
        rng.fill(&mut name);
        let backing = Backing { name: OsStr::from_bytes(&name).into(), snapshot: random_identity(rng) };
        Description { snapshot: random_identity(rng), backing: rng.bool().then_some(backing), file_bytes: rng.u64(..) }
    }

    fn encoded(description: &Description) -> Vec<u8> {
        let layout = Layout {
            geometry: Geometry::plain(12),
            compression: Some(Compression::Zstd),
            l1_offset: 4096,
            l1_entries: 1,
            refcount_table_offset: 8192,
            refcount_table_clusters: 1,
            file_bytes: description.file_bytes,
        };
        encode(&layout, &description.snapshot, description.backing.as_ref())
    }

    #[test]
    fn a_header_is_read_back_and_a_truncated_one_is_never_misread() {
        for seed in 0..40 {
            let description = random_description(&mut Rng::with_seed(seed));
            let bytes = encoded(&description);
            assert!(bytes.len() <= HEADER_BYTES);
            assert_eq!(parse(&bytes).as_ref(), Ok(&description), "seed {seed}");
            for length in 0..bytes.len() {
                assert!(parse(&bytes[..length]).ok().is_none_or(|parsed| parsed == description), "seed {seed}, length {length}");
            }
        }
    }

    #[test]
    fn a_corrupted_header_is_refused_or_stays_within_the_limits() {
        let mut defects = Vec::new();
        for seed in 0..20_000 {
            let mut rng = Rng::with_seed(seed);
            let mut bytes = encoded(&random_description(&mut rng));
            for _ in 0..rng.usize(1..4) {
                let offset = rng.usize(..bytes.len().min(256) / 4) * 4;
                let values = [0, 1, u32::MAX, u32::MAX - 7, rng.u32(..2 * HEADER_BYTES as u32), rng.u32(..)];
                bytes[offset..offset + 4].copy_from_slice(&values[rng.usize(..values.len())].to_be_bytes());
            }
            match parse(&bytes) {
                Ok(parsed) => {
                    assert!(parsed.backing.iter().all(|backing| backing.name.as_os_str().len() <= MAX_BACKING_NAME_BYTES), "seed {seed}");
                    assert_eq!(parse(&encoded(&parsed)), Ok(parsed), "seed {seed}");
                }
                Err(defect) if !defects.contains(&defect) => defects.push(defect),
                Err(_) => {}
            }
        }
        assert_eq!(defects.len(), 4, "the corruptions cause only {defects:?}");
    }
}
