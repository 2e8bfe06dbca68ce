//! The source of an image import, and what its file names imply about its format.

use super::member::{Location, Member};
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::temporary::Scratch;
use serde_json::{Value, json};
use std::{
    fs::File,
    io::{Read, Seek, SeekFrom},
    os::unix::fs::{FileTypeExt, symlink},
    path::{Path, PathBuf},
    rc::Rc,
};

/// At most this many files of a directory are made available to an image whose name is not UTF-8.
const MAX_LINKS: usize = 1 << 16;

/// A file, a block device or a member of an OVA that holds a disk image.
#[derive(Clone)]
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
    /// An OVF descriptor supplies the parent, so the one that the image names is not opened.
    pub(super) has_declared_parent: bool,
    /// A newer file is no surprise: an OVF descriptor defines a disk on top of this one, or the user has asked for the older data.
    pub(super) accepts_newer_files: bool,
    /// The links through which `node` reaches a path that is not UTF-8.
    pub(super) _links: Option<Rc<Scratch>>,
}

impl Source {
    /// A local file or block device. `file` is its canonical path.
    pub(super) fn file(name: &str, file: &Path) -> Result<Self> {
        let meta = file.metadata().with_context(|| format!("cannot read {name}"))?;
        ensure!(!meta.is_dir(), "{name} is a directory; specify the disk image in it");
        let is_device = meta.file_type().is_block_device();
        // Opening a FIFO would block forever.
        ensure!(is_device || meta.is_file(), "{name} is neither a file nor a block device");
        let driver = if is_device { "host_device" } else { "file" };
        let (path, links) = utf8_path(file).with_context(|| format!("cannot create a temporary link to {name}"))?;
        Ok(Self {
            name: name.into(),
            names: [Path::new(name), file].into_iter().filter_map(lowercase_name).collect(),
            node: json!({ "driver": driver, "filename": path }),
            is_untrusted: false,
            is_device,
            allowed: Vec::new(),
            file: file.into(),
            offset: 0,
            len: meta.len(),
            has_declared_parent: false,
            accepts_newer_files: false,
            _links: links.map(Rc::new),
        })
    }

    /// The image in `member`, which must outlive the result. `allowed` applies only to a local file.
    pub(super) fn of_member(member: &Member, allowed: &[PathBuf]) -> Result<Self> {
        let mut source = Self::file(&member.shown, &member.file)?;
        source.names = lowercase_name(&member.name).into_iter().collect();
        if matches!(member.location, Location::Local) {
            source.names.extend(lowercase_name(&member.file));
            source.allowed = allowed.into();
            return Ok(source);
        }
        // This process has locked the files that it has downloaded or unpacked.
        source.node["locking"] = json!("off");
        if matches!(member.location, Location::Archive) {
            // qemu-img wants whole sectors, and tar pads each file to them.
            let size = member.len.next_multiple_of(512);
            source.node = json!({ "driver": "raw", "offset": member.offset, "size": size, "file": source.node });
        }
        Ok(Self { is_untrusted: true, offset: member.offset, len: member.len, ..source })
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
}

fn lowercase_name(path: &Path) -> Option<String> {
    Some(path.file_name()?.to_string_lossy().to_lowercase())
}

/// qemu-img gets all paths in JSON, which must be UTF-8. Any other path is reached through symbolic links in a temporary directory, next to
/// which qemu-img also finds the files that the image references.
fn utf8_path(file: &Path) -> Result<(String, Option<Scratch>)> {
    if let Some(text) = file.to_str() {
        return Ok((text.into(), None));
    }
    let scratch = Scratch::create()?;
    let real_dir = file.parent().unwrap_or(file);
    let dir = scratch.path().join("source");
    let path = if let Some(name) = file.file_name().and_then(|name| name.to_str()) {
        symlink(real_dir, &dir)?;
        dir.join(name)
    } else {
        std::fs::create_dir(&dir)?;
        for entry in real_dir.read_dir().into_iter().flatten().flatten().take(MAX_LINKS) {
            symlink(entry.path(), dir.join(entry.file_name()))?;
        }
        let link = dir.join(format!("image-{:016x}", fastrand::u64(..)));
        symlink(file, &link)?;
        link
    };
    let text = path.to_str().context("the path of the temporary directory is not UTF-8; change TMPDIR")?;
    Ok((text.into(), Some(scratch)))
}

pub(super) fn extension(name: &str) -> &str {
    name.rsplit_once('.').map_or("", |(_, extension)| extension)
}

/// The extent suffix of a name such as `web-flat.vmdk` or `web-s001.vmdk`. Suffixes that start with `f` denote raw extents.
pub(super) fn vmdk_part(name: &str) -> Option<&str> {
    let (_, part) = name.strip_suffix(".vmdk")?.rsplit_once('-')?;
    let is_number = part.strip_prefix(['f', 's']).is_some_and(|n| n.len() >= 3 && n.bytes().all(|b| b.is_ascii_digit()));
    (["flat", "delta", "sesparse", "ctk", "rdm", "rdmp"].contains(&part) || is_number).then_some(part)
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
    Source::file(&escaped(file), file).is_ok_and(|source| name_implies(&source, "vmdk"))
}
