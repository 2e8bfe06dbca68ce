//! `luna rollback`: reverts an image to one of its snapshots ([`luna_client::snapshots`]).

use crate::cmd::overrides::ImageOverrides;
use crate::cmd::patience::Patience;
use crate::output::print_json;
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::lun_check::require_lun_of;
use luna_client::paste;
use luna_client::snapshots::attribute::{change, explain};
use luna_client::snapshots::names::{dir_of, is_snapshot_beside, snapshot_of};
use luna_client::snapshots::rollback::{in_use, roll_back};
use luna_client::snapshots::source::{Source, look_up};
use luna_client::snapshots::users;
use luna_format::attribute::MakeAction;
use luna_guests::recovery::Recovery;
use luna_recovery::{Kind, Request};
use rustix::io::Errno;
use std::path::{Path, PathBuf};

/// Arguments of `luna rollback`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "No process on any host may have the image or its attached device open. Attachments that no process has open are removed, on all \
hosts. The image's current content is lost, so take a snapshot first if you want to keep it. Other snapshots are not affected.

To roll back all disks of a VM, with its definition and firmware state, use 'luna vm rollback'.

Examples:
  luna rollback /srv/vms/web.raw /srv/vms/web.raw@before-upgrade"
)]
pub struct RollbackArgs {
    /// The disk image
    #[arg(value_name = "IMAGE")]
    pub disk: PathBuf,
    /// A snapshot of this or another image: its path, or just NAME for IMAGE@NAME in the image's directory
    pub snapshot: PathBuf,
    /// Change no image; fail if the rollback would be refused after this host's processes have closed the image. Removes idle attachments on
    /// other hosts, and needs root
    #[arg(long)]
    pub dry_run: bool,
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
}

/// Runs the command.
pub fn run(args: &RollbackArgs) -> Result<()> {
    let _lun = require_lun_of(&args.disk, Some(args.patience.into()))?;
    let disk = &args.disk;
    let snapshot = &snapshot_of(disk, &args.snapshot).unwrap_or_else(|| args.snapshot.clone());
    let context = || format!("cannot roll {} back to {}", escaped(disk), escaped(snapshot));
    let source = Source::open(snapshot).map_err(|e| {
        let others = snapshots_of(disk);
        let known = if others.is_empty() { String::new() } else { format!("; its snapshots are: {}", others.join(", ")) };
        anyhow::anyhow!("{}{known}", luna_client::failure::one_line(&e.context(format!("cannot roll {} back", escaped(disk)))))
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
    let request = Request { kind: Kind::ImageRollback, replaces: true, registers: false, overrides: args.overrides.into() };
    let recovery = Recovery::of_image(disk, Some(snapshot), request).with_context(context)?;
    // Tokens expire quickly.
    let token = source.token()?;
    let done = if args.dry_run { dry_run(disk, snapshot, &token, args.json) } else { roll_back(disk, snapshot, &token) };
    done.with_context(context)?;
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
        });
    }
    Ok(())
}

fn dry_run(image: &Path, snapshot: &Path, token: &str, is_json: bool) -> Result<()> {
    let say = |line: String| if is_json { eprintln!("{line}") } else { println!("{line}") };
    let checked = change(image, MakeAction::CheckRollback(token));
    // A daemon of an earlier release rejects the check itself. Asking any other one for the users removes idle attachments, which a rollback
    // that fails anyway must not do.
    let is_unchecked = checked == Err(Errno::INVAL) && users::is_daemon_too_old(image);
    if !is_unchecked {
        checked.map_err(|errno| explain(errno, image, snapshot, &[image.to_owned()]))?;
    }
    let users = users::find(image, false)?;
    if let Some(hosts) = users::other_hosts(&users) {
        return Err(in_use(image, &hosts));
    }
    let shown = escaped(image);
    if let Some(host) = users.failed_hosts.first() {
        bail!("{host} has failed and may have had {shown} open; try again when it has been recovered ('luna status')");
    }
    if is_unchecked {
        eprintln!("this host's daemon is of an earlier release of luna, so the rollback of {shown} could be checked only in part");
    } else if users.unknown_hosts.is_empty() {
        say(format!("no other host has {shown} in use; any idle attachments there have been removed"));
    } else {
        let hosts = users.unknown_hosts.join(" and ");
        eprintln!("no answer from {hosts} (probably an earlier release of luna); the rollback fails if {shown} is open or attached there");
    }
    if users.is_open_here {
        say(format!(
            "{shown} is open or attached on this host; the rollback removes an idle attachment, but fails if a process has it open"
        ));
    }
    Ok(())
}

/// The names of the snapshots in the directory of an image.
fn snapshots_of(disk: &Path) -> Vec<String> {
    let start = escaped(disk.file_name().unwrap_or_default()) + "@";
    let files = dir_of(disk).read_dir().into_iter().flatten().flatten();
    let mut names: Vec<String> = files.filter_map(|file| Some(escaped(file.file_name()).strip_prefix(&start)?.to_owned())).collect();
    names.sort();
    names
}
