//! `luna undelete`: lists, restores and purges the deleted images that a volume retains. The daemon does the work (`fs/src/mount/undelete.rs`).
//!
//! Invariant: a directory as the argument never restores anything, unless `--id` selects one image.

use crate::output::print_json;
use crate::output::table::{self, fitted, left, right};
use crate::output::terminal::bar_style;
use anyhow::{Context, Result, anyhow, bail, ensure};
use luna_client::escape::escaped;
use luna_client::local_time;
use luna_client::lun_check::require_lun;
use luna_client::paste;
use luna_client::refusal::Refusal;
use luna_client::size::human;
use luna_client::{daemon, duration, mounts};
use luna_control::Command;
use luna_control::retained::{Handled, Retained, RetainedImage};
use luna_guests::recovery::Recovery;
use luna_inventory::kubernetes;
use luna_recovery::{Kind, Request};
use serde::Serialize;
use std::ffi::OsStr;
use std::os::unix::{ffi::OsStrExt, fs::MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A request may wait for the recovery of a failed host.
const TIMEOUT: Duration = Duration::from_mins(10);
/// The inode number that FUSE gives to the root of a file system.
const ROOT_INODE: u64 = 1;

/// Arguments of `luna undelete`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "For the time that 'luna tune DIR' shows as undelete, the volume retains disk images (files of at least 16 MiB, except snapshots) that \
are deleted, replaced by a rename, or truncated to zero bytes. They are freed when that time has passed, or earlier if their space is needed.

An image that was deleted while a VM uses it can be restored even with undelete=off, until that VM stops. The VM keeps running.

A restored image has its former owner, permissions, extended attributes and limits. Missing directories are recreated, and an existing file \
is never overwritten. If several images had the same path, the last one is restored.

Examples:
  luna undelete /srv/vms                    # list the retained images
  luna undelete /srv/vms/web.raw            # restore one
  luna undelete /srv/vms/web.raw --id 5123 --to /srv/vms/web-old.raw
  luna undelete /srv/vms --purge            # free all of them now"
)]
pub struct UndeleteArgs {
    /// The former path of an image to restore, or a directory whose retained images to list [default: the only Luna mount on this host]
    #[arg(value_name = "DIR|IMAGE")]
    pub path: Option<PathBuf>,
    /// Restore the image under this path, in an existing directory of the same volume
    #[arg(long, value_name = "NEW", conflicts_with = "purge")]
    pub to: Option<PathBuf>,
    /// Select the image with this ID from the list
    #[arg(long, value_name = "ID")]
    pub id: Option<u64>,
    /// Free the selected images now instead of restoring or listing them. This cannot be undone
    #[arg(long, requires = "path")]
    pub purge: bool,
    /// Show what would be restored or freed, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Print JSON, with sizes in bytes
    #[arg(long)]
    pub json: bool,
}

/// A path on a volume. It need not exist.
struct Location {
    mount: mounts::Mount,
    /// The path below the root of the volume.
    relative: PathBuf,
}

impl Location {
    /// Resolves the symbolic links in the directories of `path`, as far as these exist.
    fn of(path: &Path) -> Result<Self> {
        let absolute = mounts::absolute(path)?;
        let resolve = |ancestor: &Path| Some(ancestor.canonicalize().ok()?.join(absolute.strip_prefix(ancestor).ok()?));
        let resolved = absolute.ancestors().filter(|ancestor| ancestor.is_dir()).find_map(resolve).unwrap_or_else(|| absolute.clone());
        let mount = mounts::above(&resolved)?.with_context(|| format!("{} is not on a Luna mount", escaped(path)))?;
        let root = mount.dir.metadata().with_context(|| format!("cannot read {}", escaped(&mount.dir)))?;
        ensure!(root.ino() == ROOT_INODE, "{} is a bind mount of a subdirectory; use the mount point of the volume", escaped(&mount.dir));
        let relative = resolved.strip_prefix(&mount.dir)?.components().collect();
        Ok(Self { mount, relative })
    }

    fn former_path(&self, image: &RetainedImage) -> PathBuf {
        self.mount.dir.join(relative_path(image))
    }

    fn ask(&self, command: &Command) -> Result<()> {
        let reply = daemon::ask_recent::<Handled>(&self.mount.dir, command, TIMEOUT);
        // The caller names the image, which says more than the mount point.
        reply.map(drop).map_err(|error| match error.downcast_ref() {
            Some(Refusal { reason, .. }) => anyhow!("{reason}"),
            None => error,
        })
    }
}

fn relative_path(image: &RetainedImage) -> &Path {
    Path::new(OsStr::from_bytes(&image.path))
}

fn claim_of(image: &RetainedImage) -> Option<String> {
    kubernetes::Record::parse(image.csi_record.as_ref()?.as_bytes())?.claim
}

/// A retained image in the JSON output.
#[derive(Serialize)]
struct ImageJson {
    id: u64,
    path: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    claim: Option<String>,
    size: u64,
    exclusive: u64,
    uid: u32,
    cause: String,
    time_ms: i64,
    host: String,
    expires_ms: Option<i64>,
}

#[derive(Serialize)]
struct ListJson {
    retention_seconds: u64,
    images: Vec<ImageJson>,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum ChangeJson {
    Restored(Vec<ImageJson>),
    Purged(Vec<ImageJson>),
}

impl UndeleteArgs {
    /// See [`crate::looking`]. Only the volume knows whether any other path is a directory to list or an image to restore.
    pub fn only_looks(&self) -> bool {
        // The guard is not in place yet, so this must not resolve the path.
        let is_mount_point =
            |path: &Path| mounts::above(path).ok().flatten().is_some_and(|mount| mounts::absolute(path).ok() == Some(mount.dir));
        self.path.as_deref().is_none_or(is_mount_point) && self.id.is_none() && !self.purge
    }
}

/// Runs the command.
pub fn run(args: &UndeleteArgs) -> Result<()> {
    if args.id.is_none() && args.to.is_none() && !args.purge {
        // The path may be a directory to list.
        luna_sys::priority::set_batch();
    }
    let path = match &args.path {
        Some(path) => path.clone(),
        None => mounts::chosen(None)?.dir,
    };
    // Before the path is resolved, which would hang if the LUN is unreachable.
    let _lun = mounts::holding(&path)?.map(|mount| require_lun(&mount, None)).transpose()?;
    let location = Location::of(&path)?;
    let reply = daemon::ask_recent::<Retained>(&location.mount.dir, &Command::Retained, TIMEOUT)?;
    if let Some(reason) = reply.unreadable {
        bail!("cannot parse the list of retained images that the daemon of {} reports: {reason}", escaped(&location.mount.dir));
    }
    let mut retained = reply.fields;
    retained.images.retain(|image| relative_path(image).starts_with(&location.relative) && args.id.is_none_or(|id| id == image.inode));
    let is_directory = path.is_dir();
    if retained.images.is_empty() && (!is_directory || args.id.is_some()) {
        let reason = nothing_found(&location, &path, args.id, retained.retention_seconds);
        // The daemon cannot know what a host that does not answer has open.
        bail!("{reason}. If a VM still uses it, keep that VM running, and repeat this command on its host");
    }
    let require_writable = || {
        ensure!(
            !location.mount.is_read_only,
            "{} is mounted read-only on this host; remount it, or use another host",
            escaped(&location.mount.dir)
        );
        Ok(())
    };
    if args.dry_run && args.purge {
        retained.images.retain(|image| image.expires_ms.is_some());
        list(&location, &retained, args.json);
        return Ok(());
    }
    if args.purge {
        require_writable()?;
        retained.images.retain(|image| !image.freed_at_close || !is_directory || args.id.is_some());
        return purge(&location, &retained.images, args.json);
    }
    let is_selected = |image: &&RetainedImage| args.id.is_some() || !is_directory && relative_path(image) == location.relative;
    let selected: Vec<&RetainedImage> = retained.images.iter().filter(is_selected).collect();
    if let Some((newest, older)) = selected.split_last() {
        require_writable()?;
        ensure!(
            older.is_empty() || !local_time::is_in_future(newest.time_ms, local_time::now_ms()),
            "cannot tell which image at {} was deleted last, because a deletion time is in the future; select one with --id from 'luna undelete {}'",
            escaped(&path),
            paste::path(&location.mount.dir)
        );
        return restore(&location, newest, older.len(), args);
    }
    ensure!(args.to.is_none(), "{} is a directory; name the image to restore, or select it with --id", escaped(&path));
    list(&location, &retained, args.json);
    Ok(())
}

fn nothing_found(location: &Location, path: &Path, id: Option<u64>, retention_seconds: u64) -> String {
    let what = id.map_or_else(
        || format!("{} is not a retained image", escaped(path)),
        |id| format!("no retained image at {} has ID {id}", escaped(path)),
    );
    let dir = paste::path(&location.mount.dir);
    if retention_seconds == 0 {
        format!("{what}, because undelete is off; 'luna tune {dir} undelete=24h' turns it on for future deletions")
    } else {
        format!("{what}; 'luna undelete {dir}' lists them, and 'luna events {dir}' shows deletions")
    }
}

fn to_json(image: &RetainedImage, path: &Path) -> ImageJson {
    ImageJson {
        id: image.inode,
        path: path.to_string_lossy().into_owned(),
        claim: claim_of(image),
        size: image.size,
        exclusive: image.exclusive,
        uid: image.uid,
        cause: image.cause.clone(),
        time_ms: image.time_ms,
        host: image.host.clone(),
        expires_ms: image.expires_ms,
    }
}

fn list(location: &Location, retained: &Retained, is_json: bool) {
    if is_json {
        let images: Vec<ImageJson> = retained.images.iter().map(|image| to_json(image, &location.former_path(image))).collect();
        print_json(&ListJson { retention_seconds: retained.retention_seconds, images });
        return;
    }
    if retained.images.is_empty() {
        match retained.retention_seconds {
            0 => println!("undelete is off; 'luna tune {} undelete=24h' turns it on", paste::path(&location.mount.dir)),
            seconds => println!("no retained images; deleted ones are kept for {}", duration::in_whole_units(seconds)),
        }
        return;
    }
    let time = |ms| local_time::from_unix_ms(ms).unwrap_or_else(|| "-".into());
    let columns = [
        right("ID", 10),
        right("SIZE", 11).tight(),
        right("EXCLUSIVE", 11).tight(),
        left("DELETED", 19),
        fitted("HOST"),
        left("EXPIRES", 19),
        fitted("PATH"),
    ];
    let rows = retained.images.iter().map(|image| {
        let expires = image.expires_ms.map_or_else(|| "still open".into(), time);
        let cause = if image.cause == "deleted" { String::new() } else { format!(" ({})", image.cause) };
        let claim = claim_of(image).map_or_default(|claim| format!(" (claim {})", escaped(claim)));
        let path = escaped(location.former_path(image)) + &claim + &cause;
        [image.inode.to_string(), human(image.size), human(image.exclusive), time(image.time_ms), image.host.clone(), expires, path]
    });
    table::print(columns, rows);
}

/// `older_count`: how many other retained images had the same path.
fn restore(location: &Location, image: &RetainedImage, older_count: usize, args: &UndeleteArgs) -> Result<()> {
    let former = location.former_path(image);
    let destination = args.to.as_deref().map(Location::of).transpose()?;
    if let Some(destination) = &destination {
        let is_same_volume = destination.mount.device == location.mount.device;
        ensure!(is_same_volume, "cannot restore {} to another mount; restore it on its own volume, then copy it", escaped(&former));
    }
    let path = args.to.as_ref().unwrap_or(&former);
    let context = || format!("cannot restore {}", escaped(path));
    if args.to.as_ref().is_some_and(|to| to.is_dir()) {
        bail!("{}: it is a directory; --to needs the new path of the image", context());
    }
    let to = destination.map(|destination| destination.relative.as_os_str().as_bytes().to_vec());
    if args.dry_run {
        ensure!(path.symlink_metadata().is_err(), "{}: it exists; choose another path with --to", context());
    } else {
        location.ask(&Command::Undelete { ino: image.inode, generation: image.generation, to }).with_context(context)?;
        if args.to.is_some() {
            luna_client::rights::after_move(path, &former).with_context(|| format!("cannot restrict access to {}", escaped(path)))?;
        }
    }
    // The image may be about to expire, and its return harms no guest. So the planner comes second, and only advises.
    match Recovery::of_image(path, None, Request { kind: Kind::Undelete, ..Request::default() }) {
        Ok(recovery) => drop(recovery.as_ref().map(Recovery::preview)),
        Err(error) => luna_client::progress::warn(luna_client::failure::one_line(&error)),
    }
    if image.expires_ms.is_none() && mounts::absolute(path)? != former {
        let former = escaped(&former);
        luna_client::progress::warn(format!("its VM will open {former} at its next start; move the image there, or change the VM"));
    }
    if args.json {
        print_json(&ChangeJson::Restored(vec![to_json(image, &mounts::absolute(path)?)]));
        return Ok(());
    }
    let time = local_time::from_unix_ms(image.time_ms).unwrap_or_default();
    let verb = if args.dry_run { "would restore" } else { "restored" };
    println!("{verb} {} ({}, {} at {time})", escaped(path), human(image.size), image.cause);
    if older_count > 0 {
        println!("older images with this path: {older_count}; 'luna undelete {}' lists them", paste::path(&location.mount.dir));
    }
    Ok(())
}

/// Frees as many of the images as possible, and fails if any is left.
fn purge(location: &Location, images: &[RetainedImage], is_json: bool) -> Result<()> {
    let bar = indicatif::ProgressBar::new(images.len() as u64).with_style(bar_style("purging"));
    let mut purged = Vec::new();
    let mut failures = Vec::new();
    for image in images {
        let outcome = location.ask(&Command::Purge { ino: image.inode, generation: image.generation });
        match outcome.with_context(|| format!("cannot purge {}", escaped(location.former_path(image)))) {
            Ok(()) => purged.push(image),
            Err(error) => failures.push(error),
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    if is_json {
        let purged: Vec<ImageJson> = purged.iter().map(|image| to_json(image, &location.former_path(image))).collect();
        print_json(&ChangeJson::Purged(purged));
    } else if failures.is_empty() || !purged.is_empty() {
        let noun = if purged.len() == 1 { "image" } else { "images" };
        println!("purged {} {noun} ({})", purged.len(), human(purged.iter().map(|image| image.exclusive).sum()));
    }
    let last = failures.pop();
    for error in failures {
        eprintln!("luna: {}", luna_client::failure::one_line(&error));
    }
    last.map_or(Ok(()), Err)
}
