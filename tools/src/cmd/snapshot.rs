//! `luna snapshot`: read-only snapshots of one or more images, taken at the same instant ([`super::versions`]).

use super::versions::{
    names::dir_of,
    new_file::{self, NewFile, make_durable},
    source::Source,
};
use crate::escape::escaped;
use crate::lun_check::{Patience, require_lun_of};
use anyhow::{Context, Result, ensure};
use std::{
    collections::BTreeSet,
    ffi::{OsStr, OsString},
    path::{Path, PathBuf},
};

/// The daemon's limit on the number of images in one atomic snapshot.
const MAX_IMAGES: usize = 32;
/// `NAME_MAX` of Linux.
const MAX_NAME_BYTES: usize = 255;

/// Arguments of `luna snapshot`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Creates the file IMAGE@NAME for each IMAGE and prints its path. A snapshot is crash-consistent and takes no space until \
the image changes. Read it like any other file, delete it with rm, and list all snapshots with 'luna disks --snapshots'.

Snapshots of several images (up to 32) are taken atomically: they capture the same instant, and if one fails, none is created.

Examples:
  luna snapshot /srv/vms/web.raw --name before-upgrade
  luna snapshot /srv/vms/db-data.raw /srv/vms/db-log.raw"
)]
pub struct SnapshotArgs {
    /// The disk images, on a Luna mount
    #[arg(required = true, value_name = "IMAGE")]
    pub disks: Vec<PathBuf>,
    /// Name of the snapshot [default: the date and time in UTC]
    #[arg(long)]
    pub name: Option<OsString>,
    /// Directory for the snapshots, on the same mount [default: the image's directory]
    #[arg(long)]
    pub dir: Option<PathBuf>,
    #[command(flatten)]
    pub patience: Patience,
}

/// Runs the command.
pub fn run(args: &SnapshotArgs) -> Result<()> {
    reject_list_subcommand(&args.disks)?;
    let name = args.name.clone().unwrap_or_else(|| now().into());
    let is_valid = !name.is_empty() && !name.as_encoded_bytes().contains(&b'/');
    ensure!(is_valid, "invalid snapshot name '{}': it must not be empty or contain '/'", escaped(&name));
    let count = args.disks.len();
    ensure!(count <= MAX_IMAGES, "cannot snapshot {count} images atomically: the limit is {MAX_IMAGES}");
    let _lun = args.disks.first().map(|disk| require_lun_of(disk, Some(args.patience))).transpose()?;
    let result = make_snapshots(args, &name);
    new_file::remove_left(args.disks.iter().map(|disk| args.dir.as_deref().unwrap_or(dir_of(disk))));
    result
}

/// Other tools have a `snapshot list` subcommand. Here `list` would be a file name, so point to the right command unless that file exists.
fn reject_list_subcommand(images: &[PathBuf]) -> Result<()> {
    let means_list = images.first().is_some_and(|first| first == Path::new("list") && first.symlink_metadata().is_err());
    ensure!(!means_list, "there is no image named 'list'; to list snapshots, run 'luna disks --snapshots'");
    Ok(())
}

fn make_snapshots<'a>(args: &'a SnapshotArgs, name: &OsStr) -> Result<()> {
    let mut files = Vec::new();
    let count = args.disks.len();
    let open = |(n, disk): (usize, &'a PathBuf)| {
        Source::open(disk).map_err(|e| {
            // luna snapshot DISK --name before upgrade
            let is_word = n > 0 && args.name.is_some() && disk.components().count() == 1 && disk.symlink_metadata().is_err();
            let quoted = luna_node::paste::word(&format!("{} {}", name.to_string_lossy(), disk.to_string_lossy()));
            let advice = format!("; a name with a space needs quotes: --name {quoted}");
            let name = escaped(name);
            anyhow::anyhow!("cannot create the snapshot {name}: {}{}", crate::failure::one_line(&e), if is_word { &advice } else { "" })
        })
    };
    // all of them before the first file is made
    for source in args.disks.iter().enumerate().map(open).collect::<Result<Vec<_>>>()? {
        let disk = source.path;
        let file = file_name(disk, name)?;
        let target = args.dir.as_deref().or(disk.parent()).unwrap_or(Path::new(".")).join(file);
        files.push((NewFile::create("snapshot", &source, target)?, source));
    }
    let devices = files.iter().map(|(file, _)| file.device()).collect::<Result<BTreeSet<u64>>>()?;
    ensure!(devices.len() <= 1, "cannot snapshot images on several mounts atomically; run the command for each mount");
    if let [(file, source)] = &files[..] {
        file.fill("snapshot", &source.token()?, "", &args.disks)?;
    } else if let Some(((last, source), others)) = files.split_last() {
        let group = fastrand::u64(..);
        others.iter().try_for_each(|(file, source)| file.fill("announce", &source.token()?, &format!(" {group}"), &args.disks))?;
        last.fill("snapshot", &source.token()?, &format!(" {group} {count}"), &args.disks)?;
    }
    files.iter().try_for_each(|(file, source)| file.give_rights(source))?;
    files.iter_mut().try_for_each(|(file, _)| file.publish())?;
    // all are in the same journal
    files.last().map_or(Ok(()), |(file, _)| make_durable(file.target()))?;
    let names: Vec<PathBuf> = files.iter().map(|(file, _)| file.target().to_owned()).collect();
    NewFile::keep(files.into_iter().map(|(file, _)| file));
    names.iter().for_each(|name| println!("{}", escaped(name)));
    Ok(())
}

/// `IMAGE@NAME`, without a directory.
fn file_name(image: &Path, name: &OsStr) -> Result<OsString> {
    let image_name = image.file_name().with_context(|| format!("{} is not a file", escaped(image)))?;
    let file = [image_name, name].join(OsStr::new("@"));
    ensure!(
        file.len() <= MAX_NAME_BYTES,
        "cannot create the snapshot {}: its name has {} bytes, and the limit is {MAX_NAME_BYTES}; choose a shorter --name, or rename the image",
        escaped(&file),
        file.len()
    );
    Ok(file)
}

/// Date and time, as the name of a snapshot.
fn now() -> String {
    jiff::Timestamp::now().strftime("%Y-%m-%d-%H%M%SZ").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_list_points_to_the_right_command() {
        let check = |line: &str| reject_list_subcommand(&line.split(' ').map(PathBuf::from).collect::<Vec<_>>());
        for line in ["list", "list /srv/vms"] {
            assert!(check(line).is_err_and(|e| e.to_string().contains("luna disks --snapshots")), "{line}");
        }
        for line in ["/srv/vms/list", "web.raw list"] {
            assert!(check(line).is_ok(), "{line}");
        }
    }
}
