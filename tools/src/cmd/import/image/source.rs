//! Where the content of a disk is, and what its names say about its format.

use super::download;
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use std::{
    fs::File,
    io::{Read, Seek, SeekFrom},
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
};

/// Where the content of a disk is.
pub(super) struct Source {
    /// For messages.
    pub(super) name: String,
    /// The names of its file in lower case, as given and without symbolic links. Their endings say what it should be.
    pub(super) names: Vec<String>,
    /// The file node for qemu-img.
    pub(super) node: Value,
    /// It came from elsewhere, so it must not name other files of this machine: their content would get into the disk.
    pub(super) is_untrusted: bool,
    /// Its content belongs to a virtual machine, unless the caller says something else.
    pub(super) is_device: bool,
    /// Other files and directories whose content may get into the disk.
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
        // opening a pipe would wait for ever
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

    /// Up to `len` first bytes of the image.
    pub(super) fn head(&self, len: usize) -> Result<Vec<u8>> {
        let mut file = File::open(&self.file).with_context(|| format!("cannot read {}", self.name))?;
        file.seek(SeekFrom::Start(self.offset))?;
        let mut head = Vec::new();
        let len = len as u64;
        file.take(if self.is_device { len } else { len.min(self.len) }).read_to_end(&mut head)?;
        Ok(head)
    }

    /// The disk `name` in this range of an OVA.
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

/// The part of a VMDK that a file has, from a name such as `web-flat.vmdk` or `web-s001.vmdk`. Those with `f` are raw.
pub(super) fn vmdk_part(name: &str) -> Option<&str> {
    let (_, part) = name.strip_suffix(".vmdk")?.rsplit_once('-')?;
    let is_number = part.strip_prefix(['f', 's']).is_some_and(|n| n.len() >= 3 && n.bytes().all(|b| b.is_ascii_digit()));
    (["flat", "delta", "sesparse", "ctk"].contains(&part) || is_number).then_some(part)
}

/// Whether the name says that the file is an image of this format.
pub(super) fn name_implies(source: &Source, format: &str) -> bool {
    let is_same =
        |extension: &str| extension == format || matches!((extension, format), ("vhd", "vpc") | ("qcow", "qcow2") | ("qcow2", "qcow"));
    source.names.iter().all(|name| vmdk_part(name).is_none_or(|part| !part.starts_with('f')))
        && source.names.iter().any(|name| is_same(extension(name)))
}

/// Whether the name of a file says that it is a VMDK with a header or a text.
pub(super) fn is_vmdk(file: &Path) -> bool {
    Source::file(&file.to_string_lossy(), file, false).is_ok_and(|source| name_implies(&source, "vmdk"))
}
