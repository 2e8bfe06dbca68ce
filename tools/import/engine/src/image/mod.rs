//! `luna import FILE DISK`: converts VMware, Hyper-V or QEMU disk images to raw images.
//!
//! This file finds out what the source is. `download` fetches a URL, `unpack` removes gzip compression, and `package` reads everything that an
//! OVA or an OVF describes. Each image then takes the same steps: `inspect` rejects incomplete images that qemu-img would copy without an
//! error, `references` keeps unrelated files of this host out of the result, and `convert` writes the raw image.

mod content;
mod convert;
mod destination;
mod download;
mod file_names;
mod gzip;
mod inspect;
mod member;
mod neighbors;
mod newer;
mod package;
mod references;
mod source;
mod unpack;

use super::{
    options::ImageOptions,
    part,
    target::{name_taken, require_free_name_for},
    vmdk,
};
use crate::event::Report;
use crate::program::OPEN_FILES_ADVICE;
use anyhow::{Context, Result, anyhow, bail, ensure};
use convert::NewImage;
use destination::Destination;
use inspect::Image;
use luna_client::escape::escaped;
use luna_client::progress::warn;
use luna_descriptors::ovf;
use member::{Location, Member, has_extension, without_gz};
use package::Package;
use source::Source;
use std::path::{Path, PathBuf};

/// Where a source file comes from.
enum Place<'a> {
    /// The paths under which the file is known.
    Local(&'a [PathBuf]),
    Url(&'a str),
}

/// Imports an image, or the disks of a package. `disk` is the new image or its directory.
///
/// Raises the soft limit of open files of this process.
pub fn import(options: &ImageOptions, disk: &Path, report: Report<'_>) -> Result<()> {
    // qemu-img opens all extents of a disk and of its parents together, and the import of a package keeps each new image open.
    luna_client::open_files::raise_limit();
    let is_url = options.source.starts_with("http://") || options.source.starts_with("https://");
    let result = if is_url { import_url(options, disk, report) } else { import_path(options, disk, report) };
    result.map_err(|error| match error.downcast_ref().and_then(std::io::Error::raw_os_error) {
        Some(libc::EMFILE) => anyhow!("{error:#}; {OPEN_FILES_ADVICE}"),
        _ => error,
    })
}

fn import_path(options: &ImageOptions, disk: &Path, report: Report<'_>) -> Result<()> {
    let given = options.source.path();
    let path = if given.is_dir() { package::descriptor_in(given)? } else { given.into() };
    let name = Path::new(path.file_name().with_context(|| format!("{} has no file name", options.source))?);
    let destination = Destination::new(disk, name, report)?;
    luna_client::images::lost_writes::require_none(&path)?;
    let member = Member::local(name, &path)?;
    let origin = escaped(&member.file);
    // The content of a block device is under the control of a guest, and opening a FIFO would block forever.
    if !member.file.is_file() {
        return import_image(options, &member, options.format.as_deref(), &origin, &destination);
    }
    if options.format.is_none() {
        neighbors::require_unsplit(&path)?;
    }
    let paths = package::locations(&path);
    // Only the descriptor says whether a disk of an export folder is complete by itself.
    if options.only.is_empty()
        && let Some(package) = package::describing(&member, &paths, options)?
    {
        return package::import(&package, options, &destination);
    }
    // Once it is unpacked, the file has no neighbors.
    if has_extension(&member.file, "gz") && !options.ignores_overlays {
        newer::require_none(&member.shown, &without_gz(&member.file))?;
    }
    import_file(options, &member, &Place::Local(&paths), &origin, &destination)
}

fn import_url(options: &ImageOptions, disk: &Path, report: Report<'_>) -> Result<()> {
    let url = &*options.source;
    let origin = escaped(download::public(url));
    let name = download::file_name(url).with_context(|| format!("{origin} has no file name"))?;
    let destination = Destination::new(disk, &name, report)?;
    let target = &destination.default_target;
    // Fail before the download if the name of the image is already known.
    if !["ova", "ovf", "tar", "tgz"].iter().any(|extension| has_extension(&without_gz(&name), extension)) {
        require_free_name_for(&origin, target, options.force)?;
    } else if !destination.is_dir && !options.force {
        ensure!(target.symlink_metadata().is_err(), name_taken(&[target]));
    }
    if !options.ignores_overlays {
        download::require_newest(url)?;
    }
    part::remove_old(target)?;
    let (part, is_flat) = download::get(url, target)?;
    let member = Member::temporary(&name, origin.clone(), part)?;
    if is_flat {
        return import_image(options, &member, Some(options.format.as_deref().unwrap_or("raw")), &origin, &destination);
    }
    import_file(options, &member, &Place::Url(url), &origin, &destination)
}

/// Imports a regular file, which may be compressed, and may be a package.
fn import_file(options: &ImageOptions, stored: &Member, place: &Place<'_>, origin: &str, destination: &Destination<'_>) -> Result<()> {
    let format = options.format.as_deref();
    let target = &destination.default_target;
    let is_flat_extent = matches!(stored.location, Location::Local) && references::owner(&stored.file).is_some();
    let member = if is_flat_extent || format == Some("raw") && !has_extension(&stored.name, "gz") {
        stored.clone()
    } else {
        part::remove_old(target)?;
        unpack::unpacked(&stored.name, std::slice::from_ref(stored), false, target)?
    };
    let head = member.head(content::HEAD_BYTES)?;
    let is_ovf = has_extension(&member.name, "ovf");
    let is_ova = has_extension(&member.name, "ova");
    ensure!(format.is_none() || !is_ovf && !is_ova, "--format does not apply to {origin}, which describes its own disks; omit it");
    // A raw image can start with a tar archive that its guest wrote.
    let may_be_package = format.is_none() && !content::name_implies_raw(&member.name.to_string_lossy().to_lowercase());
    if may_be_package && (content::is_tar(&head) || content::is_ova(&head)) {
        return package::import(&Package::archive(&member, origin, options)?, options, destination);
    }
    if is_ovf || may_be_package && ovf::is_descriptor(&head) {
        let package = match place {
            Place::Url(url) => Package::on_server(&member, url, target, options)?,
            Place::Local(_) => Package::folder(&member, &stored.file, options)?,
        };
        return package::import(&package, options, destination);
    }
    if is_ova {
        let shown = &member.shown;
        let image = inspect::recognize(&head).map(|format| format!("it is a {format} image; give it the extension .{format}"));
        match image.or_else(|| content::other_than_image(&head)) {
            Some(what) => bail!("{shown} is not an OVA: {what}"),
            None => bail!("{shown} is not an OVA, or it is damaged; copy it again"),
        }
    }
    let mut format = format;
    if let Place::Local(paths) = place {
        // The descriptor of a compressed extent knows it by its original name.
        if has_extension(&stored.file, "gz")
            && let Some(owner) = references::owner(&without_gz(&stored.file))
        {
            vmdk::require_whole_disk(&member.shown, member.len, &owner.file, &owner.text)?;
            format = format.or(Some("raw"));
        }
        package::verify_files(*paths, options)?;
    }
    ensure!(
        format.is_some() || is_flat_extent || !content::is_ova(&head),
        "{} is named like a raw image, but begins like an OVA. If it is one, give it the extension .ova; if a guest wrote this archive to \
         its disk, use --format raw",
        member.shown
    );
    // Some firmware images end in the middle of a sector. The checksum of gzip shows that the transfer has not cut them off.
    let is_unpacked_raw = member.file != stored.file && !may_be_package && content::has_boot_signature(&head);
    if format.is_none() && is_unpacked_raw && !member.len.is_multiple_of(512) {
        warn(format!("{} ends within a sector, which is filled with zeros; check its published checksum", member.shown));
        format = Some("raw");
    }
    import_image(options, &member, format, origin, destination)
}

/// Imports a single image.
fn import_image(options: &ImageOptions, member: &Member, format: Option<&str>, origin: &str, destination: &Destination<'_>) -> Result<()> {
    ensure!(options.only.is_empty(), "--only selects a disk of an OVA or OVF; {} is not one", member.shown);
    let target = &destination.default_target;
    require_free_name_for(origin, target, options.force)?;
    let source = Source { accepts_newer_files: options.ignores_overlays, ..Source::of_member(member, &options.allow)? };
    let image = Image::inspect(&source, format)?;
    package::verify_files(image.extent_files.iter().chain(&image.parent_files), options)?;
    let mut new = NewImage::create(target, origin, options.force)?;
    new.fill(&source.name, &image)?;
    new.publish(destination.report)
}
