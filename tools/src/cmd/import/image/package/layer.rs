//! Turns one file of a package into an image that is ready to be copied.

use super::{
    super::{
        super::{args::ImportArgs, vmdk},
        content,
        inspect::Image,
        member::{Location, Member},
        source::Source,
        unpack::unpacked,
    },
    catalog::Disk,
    open::Package,
};
use crate::size::human;
use anyhow::{Result, ensure};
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
    pub(super) fn read(package: &Package, disk: &Disk, path: &Path, target: &Path, args: &ImportArgs) -> Result<Self> {
        let declared = disk.declared.file.clone().unwrap_or_default();
        let mut member = unpacked(path, &package.fetch(path, &declared)?, declared.is_gzip, target)?;
        let mut format = args.format.as_deref();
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
            has_declared_child: package.child_of(disk).is_some(),
            ..Source::of_member(&member, &args.allow)?
        };
        let image = Image::inspect(&source, format)?;
        // Anything passes for a raw image, so only the descriptor can tell that one is damaged.
        if image.is_raw() && format.is_none() && package.verifies {
            let name = &source.name;
            ensure!(!disk.declared.is_stream_optimized, "{name} is damaged: it is declared as a VMDK, but has no header; copy it again");
            let capacity = disk.declared.capacity.clone().unwrap_or(0);
            ensure!(
                image.bytes >= capacity || declared.bytes.is_some(),
                "{name} is incomplete: it has {} of a declared capacity of {}; copy it again",
                human(image.bytes),
                human(capacity)
            );
        }
        Ok(Self { source, image, _member: member })
    }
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
    let Ok([flat]) = <[Member; 1]>::try_from(package.fetch(&path_of(file), &ovf::File::default())?) else { return Ok(None) };
    vmdk::require_whole_disk(&flat.shown, flat.len, &member.name, text)?;
    Ok(Some(Member { len: *bytes, ..flat }))
}
