//! The LUNs of a datastore. They are opened read-only and with O_DIRECT, because a cached block could predate the shutdown of a VM.

use super::text::printable;
use anyhow::{Context, Result, anyhow, ensure};
use luna_lun::{AlignedBuf, device};
use luna_sys::mapper::{Number, split_number};
use luna_vmfs::{Datastore, Error, Lun};
use std::{
    fs::File,
    io::{self, Seek, SeekFrom},
    os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt},
    path::Path,
};

/// An alignment that satisfies O_DIRECT on every device and file system.
pub(super) const ALIGNMENT: u64 = 4096;

pub(super) type OldDatastore<'a> = Datastore<'a, OldLun>;

#[derive(Debug)]
pub(super) struct OldLun {
    name: String,
    pub(super) file: File,
    bytes: u64,
    /// The device number, or `None` for a regular file.
    pub(super) device: Option<Number>,
}

impl OldLun {
    fn open(name: &str) -> Result<Self> {
        ensure!(!name.is_empty(), "specify the LUN of the datastore, for example vmfs:/dev/mapper/mpathb; 'multipath -ll' lists them");
        let path = Path::new(name);
        let context = || format!("cannot read {name}");
        ensure!(
            path.exists(),
            "{name} does not exist; specify the path of the LUN, such as vmfs:/dev/mapper/NAME ('multipath -ll' lists them)"
        );
        let meta = path.metadata().with_context(context)?;
        ensure!(meta.is_file() || meta.file_type().is_block_device(), "{name} is neither a block device nor a file");
        device::check_not_single_path(path)?;
        let mut file = match File::options().read(true).custom_flags(libc::O_DIRECT).open(path) {
            // In-memory file systems may not support O_DIRECT.
            Err(e) if e.raw_os_error() == Some(libc::EINVAL) && meta.is_file() => File::open(path),
            opened => opened,
        }
        .with_context(context)?;
        let bytes = file.seek(SeekFrom::End(0)).with_context(context)?;
        Ok(Self { name: name.into(), file, bytes, device: (!meta.is_file()).then(|| split_number(meta.rdev())) })
    }

    /// Reads an unaligned range through `buffer`, and returns the requested bytes. A partition can start at any sector.
    pub(super) fn read_aligned<'a>(&self, buffer: &'a mut AlignedBuf, at: u64, len: usize) -> io::Result<&'a [u8]> {
        let skip = (at % ALIGNMENT) as usize;
        let mut done = 0;
        let whole = (skip + len).next_multiple_of(ALIGNMENT as usize);
        buffer.grow(whole);
        while done < skip + len {
            match self.file.read_at(&mut buffer.bytes_mut()[done..whole], at - skip as u64 + done as u64) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(n) => done += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        Ok(&buffer.bytes()[skip..skip + len])
    }
}

impl Lun for OldLun {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<()> {
        buffer.copy_from_slice(self.read_aligned(&mut AlignedBuf::empty(), at, buffer.len())?);
        Ok(())
    }
}

/// Opens a comma-separated list of LUNs.
pub(super) fn open_all(names: &str) -> Result<Vec<OldLun>> {
    if Path::new(names).exists() { Ok(vec![OldLun::open(names)?]) } else { names.split(',').map(OldLun::open).collect() }
}

/// Opens the datastores on these LUNs, and adds advice to any error.
pub(super) fn stores(luns: &[OldLun]) -> Result<Vec<OldDatastore<'_>>> {
    Datastore::open_all(luns).map_err(|error| {
        let text = printable(&error.to_string());
        match error {
            Error::NotVmfs(_) => {
                anyhow!("{text}; is it the right LUN? For vSAN, vVols and NFS, copy the disks over HTTPS (import.md in the documentation)")
            }
            Error::Missing { .. } => anyhow!("{text}; map all of them to this host, and separate them with commas: vmfs:LUN,LUN"),
            Error::Unknown { .. } => anyhow!("cannot read the datastore reliably: {text}; copy the disks over HTTPS (import.md)"),
            Error::Io { .. } | Error::Twice(..) => anyhow!(text),
        }
    })
}
