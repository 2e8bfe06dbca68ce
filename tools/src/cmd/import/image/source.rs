//! The source of an image import, and what its file names imply about its format.

use super::download;
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use std::{
    fs::File,
    io::{Read, Seek, SeekFrom},
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
};

/// A file, a block device or a member of an OVA that holds a disk image.
pub(super) struct Source {
    /// The name to use in messages.
    pub(super) name: String,
    /// The lowercase file names, as given and with symbolic links resolved. Their extensions imply the format.
    pub(super) names: Vec<String>,
    /// The file node for qemu-img.
    pub(super) node: Value,
    /// The image comes from a URL or an OVA, so it must not reference files on this host: their data would leak into the new image.
    pub(super) is_untrusted: bool,
    /// A block device is treated as raw data that a guest controls, unless `--format` is given.
    pub(super) is_device: bool,
    /// The files and directories that the image may reference (`--allow`).
    pub(super) allowed: Vec<PathBuf>,
    /// The file that contains the image.
    pub(super) file: PathBuf,
    /// The start of the image in `file`, which is not 0 in an OVA.
    pub(super) offset: u64,
    pub(super) len: u64,
}

impl Source {
    pub(super) fn file(name: &str, file: &Path, is_untrusted: bool) -> Result<Self> {
        let meta = file.metadata().with_context(|| format!("cannot read {name}"))?;
        ensure!(!meta.is_dir(), "{name} is a directory; specify the disk image in it");
        require_utf8(file)?;
        let is_device = meta.file_type().is_block_device();
        // Opening a FIFO would block forever.
        ensure!(is_device || meta.is_file(), "{name} is neither a file nor a block device");
        let driver = if is_device { "host_device" } else { "file" };
        let mut node = json!({ "driver": driver, "filename": file });
        if is_untrusted {
            // this process has locked the file that it has downloaded
            node["locking"] = json!("off");
        }
        let given = if is_untrusted { download::file_name(name) } else { Path::new(name).file_name().map(PathBuf::from) };
        let own = file.file_name().filter(|_| !is_untrusted).map(PathBuf::from);
        let names = given.into_iter().chain(own).map(|name| name.to_string_lossy().to_lowercase()).collect();
        Ok(Self {
            name: name.into(),
            names,
            node,
            is_untrusted,
            is_device,
            allowed: Vec::new(),
            file: file.into(),
            offset: 0,
            len: meta.len(),
        })
    }

    /// Reads up to `len` bytes from the start of the image.
    pub(super) fn head(&self, len: usize) -> Result<Vec<u8>> {
        let mut file = File::open(&self.file).with_context(|| format!("cannot read {}", self.name))?;
        file.seek(SeekFrom::Start(self.offset))?;
        let mut head = Vec::new();
        let len = len as u64;
        file.take(if self.is_device { len } else { len.min(self.len) }).read_to_end(&mut head)?;
        Ok(head)
    }

    /// The image `name`, which occupies `len` bytes at `offset` of an OVA.
    pub(super) fn in_ova(ova: &str, file: &Path, name: &str, offset: u64, len: u64) -> Self {
        // qemu-img wants whole sectors; tar pads each file to them
        let size = len.next_multiple_of(512);
        let archive = json!({ "driver": "file", "filename": file, "locking": "off" });
        let node = json!({ "driver": "raw", "offset": offset, "size": size, "file": archive });
        Self {
            name: format!("{name} in {ova}"),
            names: vec![name.to_lowercase()],
            node,
            is_untrusted: true,
            is_device: false,
            allowed: Vec::new(),
            file: file.into(),
            offset,
            len,
        }
    }
}

/// qemu-img gets all paths in JSON.
pub(super) fn require_utf8(path: &Path) -> Result<()> {
    ensure!(path.to_str().is_some(), "luna import requires UTF-8 paths; rename {}", path.display());
    Ok(())
}

pub(super) fn extension(name: &str) -> &str {
    name.rsplit_once('.').map_or("", |(_, extension)| extension)
}

/// The extent suffix of a name such as `web-flat.vmdk` or `web-s001.vmdk`. Suffixes that start with `f` denote raw extents.
pub(super) fn vmdk_part(name: &str) -> Option<&str> {
    let (_, part) = name.strip_suffix(".vmdk")?.rsplit_once('-')?;
    let is_number = part.strip_prefix(['f', 's']).is_some_and(|n| n.len() >= 3 && n.bytes().all(|b| b.is_ascii_digit()));
    (["flat", "delta", "sesparse", "ctk"].contains(&part) || is_number).then_some(part)
}

/// Whether the file name implies this image format.
pub(super) fn name_implies(source: &Source, format: &str) -> bool {
    let is_same =
        |extension: &str| extension == format || matches!((extension, format), ("vhd", "vpc") | ("qcow", "qcow2") | ("qcow2", "qcow"));
    source.names.iter().all(|name| vmdk_part(name).is_none_or(|part| !part.starts_with('f')))
        && source.names.iter().any(|name| is_same(extension(name)))
}

/// Whether the file name implies a VMDK with a header or a descriptor, as opposed to a raw extent.
pub(super) fn is_vmdk(file: &Path) -> bool {
    Source::file(&file.to_string_lossy(), file, false).is_ok_and(|source| name_implies(&source, "vmdk"))
}
