//! `luna rollback`: reverts an image to one of its snapshots ([`luna_client::snapshots`]).

use crate::cmd::overrides::{ImageOverrides, OVERRIDES};
use crate::cmd::patience::Patience;
use crate::output::print_json;
use anyhow::{Context, Result, anyhow, bail, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::images::lost_writes;
use luna_client::lun_check::require_lun_of;
use luna_client::paste;
use luna_client::snapshots::attribute::InUse;
use luna_client::snapshots::attribute::{change, explain, is_snapshot};
use luna_client::snapshots::changes::is_unchanged;
use luna_client::snapshots::create::time_as_name;
use luna_client::snapshots::names::{is_snapshot_beside, locate, name_of, named_after, snapshot_of};
use luna_client::snapshots::rollback::{in_use, is_snapshot_of, keep_content, roll_back_to};
use luna_client::snapshots::source::{Source, look_up};
use luna_client::snapshots::users;
use luna_format::attribute::MakeAction;
use luna_guests::recovery::Recovery;
use luna_recovery::{Kind, Request};
use rustix::io::Errno;
use std::fs::File;
use std::path::{Path, PathBuf};

/// Arguments of `luna rollback`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "No process on any host may have the image or its attached device open. Attachments that no process has open are removed, on all \
hosts. The image's present content is kept as the snapshot IMAGE@before-rollback-TIME; delete that with rm when you no longer \
need it. Other snapshots are not affected.

To roll back all disks of a VM, with its definition and firmware state, use 'luna vm rollback DIR VM'.

Examples:
  luna rollback /srv/vms/web.raw /srv/vms/web.raw@before-upgrade"
)]
pub struct RollbackArgs {
    /// The disk image
    #[arg(value_name = "IMAGE")]
    pub disk: PathBuf,
    /// A snapshot of this image: its path, or just NAME for IMAGE@NAME
    pub snapshot: PathBuf,
    /// Change no image; fail if the rollback would be refused after this host's processes have closed the image. Removes idle attachments on
    /// other hosts, and needs root
    #[arg(long)]
    pub dry_run: bool,
    /// Do not keep the present content as a snapshot
    #[arg(long)]
    pub discard: bool,
    /// Accept the snapshot of another image, or one that has been renamed
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    pub other_image: bool,
    #[command(flatten)]
    overrides: ImageOverrides,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub patience: Patience,
}

/// The output of `--json`.
#[derive(serde::Serialize)]
struct RollbackJson<'a> {
    format: u32,
    dry_run: bool,
    image: &'a str,
    snapshot: &'a str,
    kept_as: Option<String>,
}

/// Runs the command.
pub fn run(args: &RollbackArgs) -> Result<()> {
    let _lun = require_lun_of(&args.disk, Some(args.patience.into()))?;
    let disk = &args.disk;
    let snapshot = &snapshot_of(disk, &args.snapshot).unwrap_or_else(|| locate(&args.snapshot));
    let context = || format!("cannot roll {} back to {}", escaped(disk), escaped(snapshot));
    let source = Source::open(snapshot).map_err(|e| {
        let known = list_snapshots(disk);
        anyhow!("{}{known}", one_line(&e.context(format!("cannot roll {} back", escaped(disk)))))
    })?;
    let shown = escaped(disk);
    let kept = escaped(snapshot);
    let swapped = format!("{} {}", paste::path(snapshot), paste::path(disk));
    if look_up(disk).is_err_and(|e| e == Errno::NOENT) {
        bail!("{shown} does not exist; to create it from {kept}, run: luna clone {swapped}");
    }
    ensure!(!is_snapshot_beside(disk, snapshot), "{shown} is a snapshot; the image comes first: luna rollback {swapped}");
    source.token()?;
    source.require_mount_of(disk).with_context(context)?;
    lost_writes::require_none(snapshot).with_context(context)?;
    // The daemon refuses any other kind of file.
    let is_foreign = disk.is_file() && is_snapshot(snapshot)? && !is_snapshot_of(snapshot, disk).with_context(context)?;
    ensure!(
        !is_foreign || args.other_image,
        "{kept} is not a snapshot of {shown}{}; to give the image that content anyway, add --other-image",
        list_snapshots(disk)
    );
    let request = Request { kind: Kind::ImageRollback, replaces: true, registers: false, overrides: args.overrides.into() };
    let recovery = Recovery::of_image(disk, Some(snapshot), request).with_context(context)?;
    let done =
        if args.dry_run { dry_run(disk, snapshot, &source.token()?, args.json).map(|()| None) } else { replace_content(args, &source) };
    let kept_as = done.with_context(context)?;
    if let Some(kept) = kept_as.as_ref().filter(|_| !args.json) {
        println!("the former content of {shown} is kept as {}", escaped(kept));
    }
    if let Some(recovery) = recovery {
        let outcome = if args.dry_run { recovery.preview() } else { recovery.finish().context("the image has been rolled back")? };
        outcome.steps.iter().for_each(luna_client::progress::notice);
    }
    if args.json {
        print_json(&RollbackJson {
            format: 1,
            dry_run: args.dry_run,
            image: &disk.to_string_lossy(),
            snapshot: &snapshot.to_string_lossy(),
            kept_as: kept_as.map(|kept| kept.to_string_lossy().into_owned()),
        });
    }
    Ok(())
}

/// Returns the snapshot with the former content.
fn replace_content(args: &RollbackArgs, snapshot: &Source<'_>) -> Result<Option<PathBuf>> {
    let image = &args.disk;
    let mut kept = None;
    if !args.discard {
        // A rollback that cannot work has the better explanation.
        if let Err(errno @ (Errno::PERM | Errno::ACCESS | Errno::ROFS)) = change(image, MakeAction::CheckRollback(&snapshot.token()?)) {
            return Err(explain(errno, image, snapshot.path, std::slice::from_ref(image)));
        }
        let occasion = format!("rollback-{}", time_as_name(jiff::Timestamp::now()));
        let advice = |error| anyhow!("{}; to roll back without keeping the present content, add --discard", one_line(&error));
        kept = Some(keep_content(image, &occasion).map_err(advice)?);
    }
    let replaced = roll_back_to(image, snapshot);
    // A failed rollback leaves no snapshot behind, unless it may have replaced the content.
    if let Err(error) = &replaced
        && let Some(kept) = &kept
        && (error.is::<InUse>() || File::open(kept).is_ok_and(|kept| is_unchanged(&kept, image).unwrap_or(false)))
    {
        let _ = std::fs::remove_file(kept);
    }
    replaced.map(|()| kept)
}

/// The end of a sentence about a wrong snapshot.
fn list_snapshots(image: &Path) -> String {
    let names = snapshots_of(image);
    if names.is_empty() { String::new() } else { format!("; its snapshots are: {}", names.join(", ")) }
}

fn dry_run(image: &Path, snapshot: &Path, token: &str, is_json: bool) -> Result<()> {
    let say = |line: String| if is_json { eprintln!("{line}") } else { println!("{line}") };
    // Asking for the users removes idle attachments, which a rollback that fails anyway must not do.
    change(image, MakeAction::CheckRollback(token)).map_err(|errno| explain(errno, image, snapshot, &[image.to_owned()]))?;
    let users = users::find(image, false)?;
    if let Some(hosts) = users::other_hosts(&users) {
        return Err(in_use(image, &hosts));
    }
    let shown = escaped(image);
    if let Some(host) = users.failed_hosts.first() {
        bail!("{host} has failed and may have had {shown} open; try again when it has been recovered ('luna status')");
    }
    if users.unknown_hosts.is_empty() {
        say(format!("no other host has {shown} in use; any idle attachments there have been removed"));
    } else {
        let hosts = users.unknown_hosts.join(" and ");
        eprintln!("no answer from {hosts}; the rollback fails if {shown} is open or attached there");
    }
    if users.is_open_here {
        say(format!(
            "{shown} is open or attached on this host; the rollback removes an idle attachment, but fails if a process has it open"
        ));
    }
    Ok(())
}

/// The names of the snapshots of an image.
fn snapshots_of(disk: &Path) -> Vec<String> {
    let mut names = Vec::from_iter(named_after(disk).unwrap_or_default().iter().filter_map(|file| name_of(file, disk)).map(escaped));
    names.sort();
    names
}
