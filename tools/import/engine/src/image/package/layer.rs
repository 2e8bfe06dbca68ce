//! Turns one file of a package into an image that is ready to be copied.

use super::{
    super::{
        super::{options::ImageOptions, vmdk},
        content,
        inspect::Image,
        member::{Location, Member},
        source::Source,
        unpack::unpacked,
    },
    catalog::Disk,
    checksums::refuse_or_warn,
    open::{Fetched, Package},
};
use anyhow::{Result, ensure};
use luna_client::escape::escaped;
use luna_client::progress::warn;
use luna_client::size::human;
use luna_descriptors::{
    ovf,
    vmdk::{Descriptor, Extent, is_descriptor},
};
use std::path::Path;

/// The verified image of a disk, or of one of its parents.
pub(super) struct Layer {
    pub(super) source: Source,
    pub(super) image: Image,
    /// Keeps a temporary file in place until the copy is done.
    _member: Member,
}

impl Layer {
    /// Reads the file `path` of `disk`. Temporary files are created next to `target`.
    pub(super) fn read(package: &Package, disk: &Disk, path: &Path, target: &Path, options: &ImageOptions) -> Result<Self> {
        let declared = disk.declared.file.clone().unwrap_or_default();
        let fetched = package.fetch(path, &declared)?;
        let mut member = unpacked(path, &fetched.chunks, declared.is_gzip, target)?;
        let mut format = options.format.as_deref();
        let head = member.head(vmdk::HEAD_BYTES)?;
        let is_local = matches!(member.location, Location::Local);
        if is_descriptor(&head) && !content::name_implies_raw(&path.to_string_lossy().to_lowercase()) {
            if let Some(flat) = read_extents(package, &member, &head, is_local)? {
                member = flat;
                format = Some("raw");
            }
        } else if let Some(name) = vmdk::descriptor_of_flat(&member.name).filter(|_| !is_local)
            && let Some(descriptor) = package.store.get(&name)?
        {
            let text = descriptor.head(vmdk::HEAD_BYTES)?;
            if is_descriptor(&text) {
                vmdk::require_whole_disk(&member.shown, member.len, &name, &text)?;
                format = Some("raw");
            }
        }
        let source = Source {
            has_declared_parent: disk.declared.parent.is_some(),
            accepts_newer_files: options.ignores_overlays || package.child_of(disk).is_some(),
            ..Source::of_member(&member, &options.allow)?
        };
        let image = Image::inspect(&source, format)?;
        for file in &image.parent_files {
            if let Some(path) = package.store.path_of(file).filter(|path| !package.checksums.of(path).is_empty()) {
                package.fetch(path, &ovf::File::default())?;
            }
        }
        if disk.is_substitute {
            require_same_disk(package, disk, &declared, &fetched, &image)?;
        }
        // Anything passes for a raw image, so without a checksum only the descriptor can tell that one is damaged.
        if image.is_raw() && format.is_none() && package.verifies && !fetched.is_verified {
            let advice = "copy it again, or use --no-verify if you know that the descriptor is wrong";
            let name = &source.name;
            ensure!(!disk.declared.is_stream_optimized, "{name} may be damaged: it is declared as a VMDK, but has no header; {advice}");
            let capacity = disk.declared.capacity.clone().unwrap_or(0);
            ensure!(
                image.bytes >= capacity || declared.bytes.is_some(),
                "{name} may be incomplete: it has {} of a declared capacity of {}; {advice}",
                human(image.bytes),
                human(capacity)
            );
        }
        Ok(Self { source, image, _member: member })
    }
}

/// Fails unless a checksum, the size or the capacity shows that `image` is the missing file `declared` under another name.
fn require_same_disk(package: &Package, disk: &Disk, declared: &ovf::File, fetched: &Fetched, image: &Image) -> Result<()> {
    let is_same = fetched.is_verified && !package.checksums.of(Path::new(&declared.href)).is_empty()
        || declared.bytes == Some(fetched.chunks.iter().map(|chunk| chunk.len).sum())
        || disk.declared.capacity == Ok(image.bytes);
    let missing = escaped(&declared.href);
    let name = disk.name();
    if is_same {
        warn(format!("the OVF descriptor names {missing}, which is missing; the only unlisted image, {name}, is used for it"));
        return Ok(());
    }
    let stands_alone = disk.declared.parent.is_none() && package.child_of(disk).is_none();
    let is_requested = stands_alone && package.selection.iter().any(|word| *word != disk.declared.id && disk.is_called(word));
    let problem = format!(
        "{} is incomplete: it names {missing}, which is missing, and nothing shows that the unlisted image {name} is the same disk",
        package.shown
    );
    refuse_or_warn(package.verifies && !is_requested, &problem, "copy it again, or choose disks by their file names with --only")
}

/// Judges the VMDK descriptor `member` and verifies its extents. qemu-img finds the extents of a local file by itself. Otherwise this returns
/// the extent to import instead, if the disk consists of a single flat one.
fn read_extents(package: &Package, member: &Member, text: &[u8], is_local: bool) -> Result<Option<Member>> {
    let descriptor = vmdk::judge(&member.shown, text)?;
    let path_of = |file: &str| {
        let path = member.name.with_file_name(file);
        package.store.resolve(&path).unwrap_or(path)
    };
    if is_local {
        let files = descriptor.iter().flat_map(|descriptor| &descriptor.extents).filter_map(|extent| extent.file.as_deref());
        for path in files.map(path_of).filter(|path| !package.checksums.of(path).is_empty()) {
            package.fetch(&path, &ovf::File::default())?;
        }
        return Ok(None);
    }
    let Some(Extent { bytes, file: Some(file), .. }) = descriptor.as_ref().and_then(Descriptor::whole_flat_extent) else { return Ok(None) };
    if file.contains('/') {
        return Ok(None);
    }
    let Ok([flat]) = <[Member; 1]>::try_from(package.fetch(&path_of(file), &ovf::File::default())?.chunks) else { return Ok(None) };
    vmdk::require_whole_disk(&flat.shown, flat.len, &member.name, text)?;
    Ok(Some(Member { len: *bytes, ..flat }))
}
