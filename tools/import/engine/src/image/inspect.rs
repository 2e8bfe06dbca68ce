//! Inspects a disk image before it is copied.
//!
//! `qemu-img convert` silently produces wrong data for some images (seen with version 10.0). A truncated VMDK, qcow2 or VDI is padded with
//! zeros, a differencing VHD is read as if it were a whole disk, and a fixed VHD or a file that is not an image at all is treated as raw.

use super::{
    super::{
        program::{qemu_img, reason},
        vmdk,
    },
    content,
    file_names::{self, Respelled},
    neighbors, newer,
    references::{self, Parent},
    source::{Source, extension, name_implies, vmdk_part},
};
use crate::vmfs::disk_files;
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::progress::warn;
use luna_client::rights::Rights;
use luna_client::temporary::Scratch;
use luna_descriptors::vmdk::{Descriptor, FIRST_LINE, MAX_BYTES, is_descriptor};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    fs::File,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

/// The magic number of a VHD's header and footer.
const VHD: &[u8] = b"conectix";
const VHDX: &[u8] = b"vhdxfile";
/// The magic number of a disk that its guest has encrypted. qemu-img would ask for the passphrase.
const LUKS: &[u8] = b"LUKS\xba\xbe";
/// The GUID of the logical sector size item in a VHDX's metadata, 8141BF1D-A96F-4709-BA47-F233A8FAAB5F.
const VHDX_SECTOR: [u8; 16] = [0x1d, 0xbf, 0x41, 0x81, 0x6f, 0xa9, 0x09, 0x47, 0xba, 0x47, 0xf2, 0x33, 0xa8, 0xfa, 0xab, 0x5f];
/// The GUID of the metadata region in a VHDX's region table at 192 KiB, 8B7CA206-4790-4B9A-B8FE-575F050F886E.
const VHDX_METADATA: [u8; 16] = [0x06, 0xa2, 0x7c, 0x8b, 0x90, 0x47, 0x9a, 0x4b, 0xb8, 0xfe, 0x57, 0x5f, 0x05, 0x0f, 0x88, 0x6e];
/// The GUID of the metadata item with the block size and the flags of a VHDX.
const VHDX_FILE_PARAMETERS: [u8; 16] = [0x37, 0x67, 0xa1, 0xca, 0x36, 0xfa, 0x43, 0x4d, 0xb3, 0xb6, 0x33, 0xf0, 0xaa, 0x44, 0xe7, 0x6b];
const VHDX_HAS_PARENT: u32 = 1 << 1;
/// The disk type of a differencing VHD, at byte 60 of the footer.
const VHD_DIFFERENCING: [u8; 4] = [0, 0, 0, 4];
/// Creator applications (at byte 28 of the footer) whose VHDs take their size from the CHS geometry.
const VHD_BY_CYLINDERS: [&[u8]; 2] = [b"vpc ", b"qemu"];
/// Magic numbers and their formats.
const HEADERS: [(&[u8], &str); 7] =
    [(b"QFI\xfb", "qcow2"), (b"KDMV", "vmdk"), (b"COWD", "vmdk"), (FIRST_LINE, "vmdk"), (VHD, "vhd"), (VHDX, "vhdx"), (b"QED\0", "qed")];
/// The exit codes of `qemu-img check` for no errors, only leaked clusters, and a format that has no check.
const CHECK_PASSED: [Option<i32>; 3] = [Some(0), Some(3), Some(63)];
/// Files with these extensions are never raw images.
const NOT_RAW: [&str; 11] = ["xva", "vhd", "vhdx", "qcow2", "ova", "avhd", "avhdx", "ovf", "vmx", "vdi", "vma"];
const COMPRESSED: [&str; 9] = ["gz", "xz", "zst", "bz2", "lz4", "lzo", "zip", "7z", "tgz"];
/// The maximum number of backing files below an image.
const MAX_BACKING_CHAIN: usize = 256;

/// An image that can be copied.
pub(super) struct Image {
    node: Value,
    /// The virtual size.
    pub(super) bytes: u64,
    /// The space that the raw image needs, or 0 if that is unknown because the source stores zeros as data.
    pub(super) data_bytes: u64,
    /// The canonical paths of the other files that hold its data.
    pub(super) extent_files: BTreeSet<PathBuf>,
    /// The canonical paths of the parents that the image itself names, and of their extents.
    pub(super) parent_files: BTreeSet<PathBuf>,
    /// The file that contains it.
    file: PathBuf,
    /// The descriptor of a VMDK.
    descriptor: Option<Descriptor>,
    /// Whether QEMU has not closed the image, so that its reference counts may be out of date.
    is_dirty: bool,
    /// Keeps the rewritten descriptor in place until the copy is done.
    _respelled: Option<Respelled>,
}

/// A range of a disk.
#[derive(Deserialize)]
pub(super) struct Range {
    pub(super) start: u64,
    pub(super) length: u64,
    /// The image itself defines the content of the range, as data or as zeros. Old versions of qemu-img do not report this.
    present: Option<bool>,
}

impl Image {
    fn new(source: &Source, descriptor: Option<Descriptor>) -> Self {
        Self {
            file: source.file.clone(),
            node: json!({ "file": source.node }),
            bytes: 0,
            data_bytes: 0,
            extent_files: BTreeSet::new(),
            parent_files: BTreeSet::new(),
            descriptor,
            is_dirty: false,
            _respelled: None,
        }
    }

    pub(super) fn is_raw(&self) -> bool {
        self.node["driver"] == "raw"
    }

    /// Those of all files that hold its data.
    pub(super) fn rights(&self) -> std::io::Result<Vec<Rights>> {
        [&self.file].into_iter().chain(&self.extent_files).chain(&self.parent_files).map(|file| Rights::of(file)).collect()
    }

    /// The start of the disk as its guest sees it.
    pub(super) fn first_sector(&self) -> Result<Vec<u8>> {
        let scratch = Scratch::create()?;
        let path = scratch.path().join("sector");
        let output =
            qemu_img(&["dd", "-O", "raw", "bs=512", "count=1", &format!("if={}", self.name()), &format!("of={}", path.display())])?;
        ensure!(output.status.success(), "{}", reason(&String::from_utf8_lossy(&output.stderr)));
        Ok(std::fs::read(path)?)
    }

    /// The ranges that a delta has changed. Its parent supplies the rest.
    pub(super) fn changed_ranges(&self) -> Result<Vec<Range>> {
        let mut ranges: Vec<Range> = serde_json::from_slice(&self.output(&["map"])?)?;
        ensure!(ranges.iter().all(|range| range.present.is_some()), "merging a disk with its parent needs qemu-img 6.1 or later");
        ranges.retain(|range| range.present == Some(true));
        Ok(ranges)
    }

    /// Fails if this image, `name`, was created from another disk than `parent`, or from an earlier state of it.
    pub(super) fn require_child_of(&self, name: &str, parent: &Self, parent_name: &str) -> Result<()> {
        let wanted = self.descriptor.as_ref().and_then(Descriptor::parent_content_id);
        let found = parent.descriptor.as_ref().and_then(Descriptor::content_id);
        if let Some((wanted, found)) = wanted.zip(found) {
            ensure!(
                wanted == found,
                "{name} does not match its parent {parent_name} (parentCID {wanted:08x}, CID {found:08x}): the parent was modified after \
                 the snapshot, or belongs to another disk; copy all files of the disk again while the VM is shut down"
            );
        }
        Ok(())
    }

    /// The image as an argument of qemu-img.
    pub(super) fn name(&self) -> String {
        format!("json:{}", self.node)
    }

    /// The most that qemu-img can write before its next progress report, which comes after 1% of the disk. It has `written` bytes so far.
    pub(super) fn before_report(&self, written: u64) -> u64 {
        let left = if self.data_bytes > 0 { self.data_bytes.saturating_sub(written) } else { self.bytes };
        left.min(self.bytes / 100)
    }

    /// Inspects the image and its backing files. Refuses one on which a newer file is based.
    pub(super) fn inspect(source: &Source, format: Option<&str>) -> Result<Self> {
        let name = &source.name;
        let format = if require_whole_disk(source)? { format.or(Some("raw")) } else { format };
        let is_vmdk =
            !source.is_untrusted && !source.is_device && format.map_or_else(|| name_implies(source, "vmdk"), |format| format == "vmdk");
        let respelled = if is_vmdk { file_names::respell(source)? } else { None };
        let read = respelled.as_ref().map_or(source, |found| &found.source);
        let (mut me, info, mut next) = Self::examine(read, format)?;
        let real = |file: &str| -> PathBuf { respelled.as_ref().map_or_else(|| file.into(), |found| found.real(file).to_owned()) };
        let merged = next.as_ref().map(|parent| real(&parent.file));
        let mut parents = Vec::<(Source, Self)>::new();
        for _ in 0..MAX_BACKING_CHAIN {
            let Some(parent) = next.take().filter(|parent| references::is_path(&parent.file)) else { break };
            let allowed = read.allowed.clone();
            let shown = escaped(real(&parent.file));
            let above = Source { allowed, ..Source::file(&shown, &Path::new(&parent.file).canonicalize()?)? };
            let image;
            (image, _, next) = Self::examine(&above, parent.format.as_deref())?;
            let (child_source, child) = parents.last().map_or((source, &me), |(source, image)| (source, image));
            child.require_child_of(&child_source.name, &image, &shown)?;
            me.parent_files.extend(real(&parent.file).canonicalize());
            me.parent_files.extend(image.extent_files.iter().cloned());
            parents.push((above, image));
        }
        ensure!(next.is_none(), "{name} has more than {MAX_BACKING_CHAIN} parents");
        // `qemu-img check` opens the parents, so it runs only after all of them have been examined.
        parents.iter().rev().try_for_each(|(source, image)| image.check(&source.name))?;
        me.check(name)?;
        if !(source.is_untrusted || source.is_device || source.accepts_newer_files) {
            newer::require_none(name, &source.file)?;
        }
        if let Some(parent) = merged.map(escaped) {
            warn(format!(
                "{name} is part of a chain of snapshots and is merged with {parent}; make sure that it is the newest file of the disk"
            ));
        }
        me.data_bytes = me.measure(&info)?;
        me.file.clone_from(&source.file);
        me._respelled = respelled;
        Ok(me)
    }

    /// Inspects a single image. Also returns the output of `qemu-img info`, and the backing file.
    fn examine(source: &Source, format: Option<&str>) -> Result<(Self, Value, Option<Parent>)> {
        let name = &source.name;
        let head = source.head(vmdk::HEAD_BYTES)?;
        let driver = driver(source, format)?;
        if driver == Some("raw") && !source.is_device && source.len <= MAX_BYTES && content::is_whole_descriptor(&head) {
            bail!("{name} is a descriptor, which only lists the files of a disk; import it without --format");
        }
        let descriptor = if matches!(driver, None | Some("vmdk")) { vmdk::judge(name, &head)? } else { None };
        if format.is_none() && driver == Some("vmdk") && !source.is_untrusted && !name_implies(source, "vmdk") {
            references::require_no_descriptor(name, &head)?;
        }
        // qemu-img opens these files when it examines the image
        if driver != Some("raw") {
            let named = references::named(&head);
            references::require_allowed(
                source,
                format.is_some() || name_implies(source, named["format"].as_str().unwrap_or_default()),
                &named,
            )?;
        }
        let mut me = Self::new(source, descriptor);
        if source.has_declared_parent {
            ensure!(
                driver == Some("vmdk") || matches!(recognize(&head), Some("vmdk" | "qcow2")),
                "{name} contains only the changes to a parent, in a format that cannot be merged; export the VM without snapshots"
            );
            me.node["backing"] = Value::Null;
        }
        if let Some(driver) = driver {
            me.node["driver"] = json!(driver);
        }
        // older versions of qemu-img take the size from the cylinders, and cut off the rest
        let exact = if driver == Some("vpc") { vhd_footer(source)?.and_then(|footer| exact_size(&footer)) } else { None };
        if exact.is_some() {
            me.node["force_size_calc"] = json!("current_size");
        }
        let mut info = me.ask(&["info"]).map_err(|e| explain(source, &e.to_string()))?;
        if source.has_declared_parent {
            info["backing-filename"] = Value::Null;
            info["full-backing-filename"] = Value::Null;
        }
        let found = info["format"].as_str().unwrap_or_default();
        me.node["driver"] = json!(found);
        me.bytes = info["virtual-size"].as_u64().context("qemu-img reports no size")?;
        if found == "raw" && format.is_none() && !source.is_device {
            require_raw(source)?;
        }
        if found == "vdi" && !source.is_device {
            require_whole_vdi(source)?;
        }
        me.is_dirty = info["dirty-flag"] == true;
        ensure!(
            info["encrypted"] != true,
            "{name} is encrypted; decrypt it with 'qemu-img convert --object secret,id=key,file=KEYFILE --image-opts \
             file.filename=FILE,encrypt.key-secret=key -O raw NEW'"
        );
        ensure!(me.bytes > 0, "{name} is empty");
        ensure!(me.bytes >= exact.unwrap_or(0), "{name} has {} bytes, but qemu-img reads only {}", exact.unwrap_or(0), me.bytes);
        references::require_allowed(source, format.is_some() || name_implies(source, found), &info)?;
        let parent = if source.has_declared_parent { None } else { references::parent(name, &info)? };
        let is_orphan = !source.has_declared_parent && parent.is_none() && me.descriptor.as_ref().is_some_and(Descriptor::is_delta);
        ensure!(!is_orphan, "{name} contains only the changes since a snapshot, and has no parent; delete the snapshots in VMware first");
        if !source.is_untrusted {
            vmdk::check(name, &source.file, &info)?;
            let files = references::extents(&info).filter_map(|file| Path::new(file).canonicalize().ok());
            me.extent_files = files.filter(|file| *file != source.file).collect();
        }
        Ok((me, info, parent))
    }

    fn check(&self, name: &str) -> Result<()> {
        let checked = qemu_img(&["check", "-q", &self.name()])?;
        if CHECK_PASSED.contains(&checked.status.code()) {
            return Ok(());
        }
        // Only the check opens the image together with its parents, which may exceed a limit of this host.
        let errors = String::from_utf8_lossy(&checked.stderr);
        ensure!(!errors.contains("Could not open"), "cannot read {name}: {}", without_node(&reason(&errors)));
        ensure!(
            !self.is_dirty,
            "{name} was copied while in use, or the VM was not shut down cleanly; if the file is complete, 'qemu-img check -r all FILE' \
             repairs this"
        );
        bail!("{name} is damaged or incomplete; copy it again, or see 'qemu-img check'")
    }

    /// Runs a qemu-img subcommand and returns its JSON output.
    fn output(&self, words: &[&str]) -> Result<Vec<u8>> {
        let output = qemu_img(&[words, &["--output=json", &self.name()]].concat())?;
        ensure!(output.status.success(), "{}", reason(&String::from_utf8_lossy(&output.stderr)));
        Ok(output.stdout)
    }

    fn ask(&self, words: &[&str]) -> Result<Value> {
        Ok(serde_json::from_slice(&self.output(words)?)?)
    }

    fn measure(&self, info: &Value) -> Result<u64> {
        // the size of a qcow2 image with the same data, which is only a little more
        let measured = self.ask(&["measure", "-O", "qcow2"])?;
        let number = |value: &Value| value.as_u64().unwrap_or(0);
        let needed = match number(&measured["required"]) {
            // qemu-img does not know which parts of a VHDX have data
            needed if needed >= number(&measured["fully-allocated"]) => number(&info["actual-size"]),
            needed => needed,
        };
        Ok(if needed < self.bytes { needed } else { 0 })
    }
}

/// Fails if the source is only a part of a disk, or is an extent whose descriptor rules out an import. Returns whether a descriptor confirms
/// that it is a raw image.
fn require_whole_disk(source: &Source) -> Result<bool> {
    let name = &source.name;
    ensure!(
        source.names.iter().all(|name| !content::is_chunk_number(extension(name).as_bytes())),
        "{name} is one chunk of a file; import the .ovf file that describes it"
    );
    if source.is_untrusted || source.is_device {
        return Ok(false);
    }
    let Some(owner) = references::owner(&source.file) else { return Ok(false) };
    vmdk::require_whole_disk(name, source.len, &owner.file, &owner.text)?;
    Ok(source.names.iter().all(|name| vmdk_part(name).is_none_or(|part| part == "flat")))
}

/// The QEMU block driver for the image, or `None` to let qemu-img probe it.
fn driver<'a>(source: &Source, format: Option<&'a str>) -> Result<Option<&'a str>> {
    match format {
        Some("vhd") => Ok(Some("vpc")),
        Some(_) => Ok(format),
        None if source.is_device => {
            let name = &source.name;
            let mut head = [0; 512];
            File::open(&source.file).and_then(|f| f.read_exact_at(&mut head, 0)).with_context(|| format!("cannot read {name}"))?;
            references::require_no_descriptor(name, &head)?;
            if let Some(found) = recognize(&head) {
                bail!(
                    "{name} begins like a {found} image. If it is a raw image and a guest wrote this header, use --format raw; otherwise use \
                     --format {found}"
                );
            }
            Ok(Some("raw"))
        }
        // qemu-img would probe LUKS as an encrypted image, and a fixed VHD, which has only a footer, as raw.
        None if source.head(LUKS.len())? == LUKS => Ok(Some("raw")),
        // qemu-img does not recognize the descriptors of newer versions.
        None if is_descriptor(&source.head(content::HEAD_BYTES)?) => Ok(Some("vmdk")),
        None => Ok(vhd_footer(source)?.map(|_| "vpc")),
    }
}

/// The format of an image that starts with `head`, or `None` if it has no known magic number.
pub(super) fn recognize(head: &[u8]) -> Option<&'static str> {
    HEADERS.iter().find(|(first, _)| head.starts_with(first)).map(|(_, format)| *format)
}

/// Reads the footer of a VHD, or its copy at the start. Returns `None` for other formats, and fails for a differencing VHD.
fn vhd_footer(source: &Source) -> Result<Option<[u8; 512]>> {
    let file = File::open(&source.file).with_context(|| format!("cannot read {}", source.name))?;
    for at in [source.offset, (source.offset + source.len).saturating_sub(512)] {
        let mut header = [0; 512];
        if file.read_exact_at(&mut header, at).is_ok() && header.starts_with(VHD) {
            let name = &source.name;
            ensure!(
                header[60..64] != VHD_DIFFERENCING,
                "{name} contains only the changes since a checkpoint; delete the checkpoints in Hyper-V first"
            );
            return Ok(Some(header));
        }
    }
    Ok(None)
}

/// The virtual size in a VHD's footer, or `None` if the CHS geometry determines the size.
fn exact_size(footer: &[u8; 512]) -> Option<u64> {
    let bytes = footer[48..56].iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
    (!VHD_BY_CYLINDERS.contains(&&footer[28..32])).then_some(bytes)
}

/// The file's extension, if it implies a format other than raw.
pub(super) fn implied_format(file: &Path) -> Option<String> {
    let extension = extension(&file.file_name()?.to_string_lossy()).to_lowercase();
    (HEADERS.iter().any(|(_, format)| *format == extension) || NOT_RAW.contains(&&*extension)).then_some(extension)
}

/// Fails if a file without a known format is probably not a whole raw disk.
fn require_raw(source: &Source) -> Result<()> {
    let shown = &source.name;
    let head = source.head(content::HEAD_BYTES)?;
    let has_whole_sectors = source.len.is_multiple_of(512);
    let has_raw_name = source.names.iter().all(|name| content::name_implies_raw(name));
    // A guest may have written anything to the start of its raw disk.
    if let Some(what) = content::other_than_image(&head).filter(|_| !(has_raw_name && has_whole_sectors)) {
        bail!("{shown} is not a disk image: {what}");
    }
    let has_partition_table = content::has_boot_signature(&head);
    if let Some(what) = source.names.iter().find_map(|name| content::other_by_name(name)).filter(|_| !has_partition_table) {
        let disks = neighbors::listed(&disk_files(&source.head(neighbors::MAX_VMX_BYTES)?));
        bail!("{shown} is not a disk image: {what}{}", disks.map_or_default(|disks| format!(": {disks}")));
    }
    for name in &source.names {
        let extension = extension(name);
        let part = vmdk_part(name);
        ensure!(part.is_none_or(|part| part == "flat"), "{shown} is one extent of a VMDK; import the .vmdk descriptor file instead");
        ensure!(!COMPRESSED.contains(&extension), "{shown} is compressed; unpack it first");
        if NOT_RAW.contains(&extension) || extension == "vmdk" && part.is_none() {
            // A fixed VHD that has lost its end starts with a partition table too.
            let may_be_raw = has_whole_sectors && extension != "vhd" && has_partition_table;
            ensure!(
                !may_be_raw,
                "{shown} is not in the format that its name implies, but begins like a raw disk; use --format raw if you know that it is a \
                 complete raw image"
            );
            bail!("{shown} is not a disk image, or it is damaged; copy it again");
        }
    }
    if has_whole_sectors {
        return Ok(());
    }
    // The firmware variables of QEMU have whole sectors, and can be imported.
    ensure!(
        source.names.iter().all(|name| extension(name) != "nvram"),
        "{shown} is not a disk image: it holds firmware settings that KVM cannot use; import the disks of its VM"
    );
    ensure!(
        has_raw_name || !content::is_text(&head),
        "{shown} is not a disk image: it is a text file; if it describes a VM or a download, import the images that it names"
    );
    let advice = if has_partition_table { ", or use --format raw if it was published that way" } else { "" };
    bail!("{shown} is truncated or not a disk image: it does not consist of whole sectors of 512 bytes; copy it again{advice}")
}

/// Fails if a VDI is truncated. qemu-img would pad it with zeros, and its check does not notice.
fn require_whole_vdi(source: &Source) -> Result<()> {
    let head = source.head(512)?;
    ensure!(head.len() == 512, "{} is truncated; copy it again", source.name);
    let number = |at: usize| head[at..at + 4].iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
    let data = number(0x158);
    let block = number(0x178).max(1);
    let allocated = number(0x184);
    // the last block of the disk may be shorter
    let rest = (number(0x170) | number(0x174) << 32) % block;
    let end = (data + allocated * block).saturating_sub(if rest > 0 { block - rest } else { 0 });
    let len = source.len;
    ensure!(len >= end, "{} is incomplete: it has {len} bytes instead of {end}; copy it again", source.name);
    Ok(())
}

fn is_differencing_vhdx(source: &Source) -> bool {
    vhdx_field(source, &VHDX_FILE_PARAMETERS, 4).is_some_and(|flags| flags & VHDX_HAS_PARENT != 0)
}

/// The number at `offset` in a metadata item of a VHDX.
fn vhdx_field(source: &Source, item: &[u8; 16], offset: usize) -> Option<u32> {
    let head = source.head(4 << 20).ok()?;
    let number = |at: usize| Some(u32::from_le_bytes(head.get(at..at + 4)?.try_into().ok()?));
    let behind = |id: &[u8; 16], at: usize| {
        let table = head.get(at..at + (64 << 10))?;
        Some(at + table.windows(id.len()).position(|bytes| bytes == id)? + id.len())
    };
    let metadata = number(behind(&VHDX_METADATA, 192 << 10)?)? as usize;
    number(metadata + number(behind(item, metadata)?)? as usize + offset)
}

/// Adds advice to an error from qemu-img.
fn explain(source: &Source, error: &str) -> anyhow::Error {
    let is_vhdx = source.head(VHDX.len()).is_ok_and(|head| head == VHDX);
    let advice = if error.contains("\" lock") {
        "; it is in use: shut down the VM first"
    } else if error.contains("link UUID") || error.contains("parent UUID") {
        "; it contains only the changes since a snapshot: delete the snapshots in VirtualBox, or flatten it with 'VBoxManage clonemedium'"
    } else if error.contains("log that needs to be replayed") {
        "; the VM was not shut down cleanly: 'qemu-img check -r all FILE' repairs this"
    } else if source.names.iter().any(|name| vmdk_part(name).is_some()) {
        "; it is one extent of a VMDK: import the .vmdk descriptor file instead"
    } else if is_vhdx && vhdx_field(source, &VHDX_SECTOR, 0) == Some(4096) {
        "; the disk has sectors of 4096 bytes, which qemu-img cannot read: add a disk with sectors of 512 bytes in Hyper-V, copy the content to \
         it from within the guest, and import that one"
    } else if is_vhdx && is_differencing_vhdx(source) {
        "; it contains only the changes to a parent: delete the checkpoints in Hyper-V, or merge it with Merge-VHD, and import the result"
    } else if is_vhdx {
        "; it is damaged, or contains only the changes since a checkpoint: delete the checkpoints in Hyper-V, and copy it again"
    } else {
        ""
    };
    anyhow::anyhow!("cannot read {}: {}{advice}", source.name, without_node(error))
}

/// Drops the JSON file name that qemu-img includes in its message.
fn without_node(error: &str) -> &str {
    error.rsplit_once("}': ").map_or(error, |(_, what)| what).trim_end_matches('.')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(names: &[&str], len: u64) -> Source {
        let file = std::env::current_exe().expect("a path");
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        Source { names, len, ..Source::file("DISK", &file).expect("a source") }
    }

    #[test]
    fn names_that_are_no_raw_disk_are_refused() {
        for (names, len, wanted) in [
            (&["web.raw"][..], 1024, ""),
            (&["web server"], 1024, ""),
            (&["windows server 2019-flat.vmdk"], 1024, ""),
            (&["web server.vmdk"], 1024, "not a disk image"),
            (&["web server-000001-sesparse.vmdk"], 1024, "one extent"),
            (&["link", "my disk.vhd"], 1024, "not a disk image"),
            (&["web-f001.vmdk"], 1024, "one extent"),
            (&["web-s001.vmdk"], 1024, "one extent"),
            (&["web-frontend.vmdk"], 1024, "not a disk image"),
            (&["web.raw.gz"], 1024, "compressed"),
            (&["web.raw"], 1000, "whole sectors"),
        ] {
            let refusal = require_raw(&source(names, len)).err().map_or_default(|e| e.to_string());
            assert!(refusal.contains(wanted) && refusal.is_empty() == wanted.is_empty(), "{names:?}: {refusal}");
        }
    }

    #[test]
    fn only_a_name_of_the_format_promises_a_header() {
        for (name, format, implied_format) in [
            ("web.qcow2", "qcow2", true),
            ("web.vmdk", "vmdk", true),
            ("web-flat.vmdk", "vmdk", false),
            ("web-f001.vmdk", "vmdk", false),
            ("team-delta.vmdk", "vmdk", true),
            ("web.img", "qcow2", false),
            ("web", "qcow2", false),
            ("web.vmdk", "qcow2", false),
        ] {
            assert_eq!(name_implies(&source(&[name], 0), format), implied_format, "{name} {format}");
        }
    }

    /// A guest controls the first bytes of its block device.
    #[test]
    fn a_device_is_raw_and_never_guessed() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("file");
        for (head, wanted) in
            [(&b"\xeb\x63\x90"[..], Ok(Some("raw"))), (b"QFI\xfb", Err(())), (b"# Disk DescriptorFile", Err(())), (VHD, Err(()))]
        {
            let mut content = head.to_vec();
            content.resize(1024, 0);
            std::fs::write(&path, content).expect("a file");
            let device = Source { is_device: true, ..Source::file("DISK", &path).expect("a source") };
            assert_eq!(driver(&device, None).map_err(drop), wanted, "{head:?}");
            assert_eq!(driver(&device, Some("qcow2")).map_err(drop), Ok(Some("qcow2")));
        }
    }

    #[test]
    fn a_disk_that_its_guest_has_encrypted_is_raw() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("file");
        std::fs::write(&path, [LUKS, &[0, 1], &[7; 1016]].concat()).expect("a file");
        let disk = Source::file("data.raw", &path).expect("a source");
        assert_eq!(driver(&disk, None).expect("a driver"), Some("raw"));
        assert_eq!(driver(&disk, Some("luks")).expect("a driver"), Some("luks"));
    }

    #[test]
    fn a_thin_disk_may_be_larger_than_the_volume() {
        let image = |data_bytes| Image { bytes: 10_000, data_bytes, ..Image::new(&source(&["a"], 0), None) };
        assert_eq!([0, 20, 60, 100].map(|written| image(60).before_report(written)), [60, 40, 0, 0]);
        assert_eq!(image(5_000).before_report(0), 100);
        assert_eq!(image(0).before_report(9_000), 100);
    }

    #[test]
    fn the_footer_of_a_vhd_has_its_size() {
        let mut footer = [0; 512];
        footer[48..56].copy_from_slice(&1_073_741_824u64.to_be_bytes());
        for (creator, size) in
            [(b"vbox", Some(1 << 30)), (b"wa\0\0", Some(1 << 30)), (b"win ", Some(1 << 30)), (b"vpc ", None), (b"qemu", None)]
        {
            footer[28..32].copy_from_slice(creator);
            assert_eq!(exact_size(&footer), size, "{creator:?}");
        }
    }
}
