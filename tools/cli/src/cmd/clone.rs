//! `luna clone`: new images with the content of an image or a snapshot. They share its blocks ([`luna_client::snapshots`]).

use crate::cmd::patience::Patience;
use crate::output::created;
use anyhow::Result;
use luna_client::lun_check::require_lun_of;
use luna_client::snapshots::names::dir_of;
use luna_client::snapshots::names::locate;
use luna_client::snapshots::new_file::{self, NewFile, NewKind, make_durable};
use luna_client::snapshots::source::Source;
use std::path::PathBuf;

/// Arguments of `luna clone`.
#[derive(Debug, clap::Args)]
#[command(after_help = "A clone is created instantly, whatever its size. It shares its blocks with the source until they are overwritten.

Examples:
  luna clone /srv/vms/template.raw /srv/vms/web1.raw /srv/vms/web2.raw")]
pub struct CloneArgs {
    /// A disk image, which may be in use, or a snapshot
    pub source: PathBuf,
    /// The clones to create, on the same mount
    #[arg(required = true)]
    pub targets: Vec<PathBuf>,
    /// Check the source and the names, and create nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub patience: Patience,
}

/// Runs the command.
pub fn run(args: &CloneArgs) -> Result<()> {
    let _lun = args.targets.first().map(|target| require_lun_of(target, Some(args.patience.into()))).transpose()?;
    let path = locate(&args.source);
    let source = Source::open_typed(&path)?;
    if args.dry_run {
        source.token()?;
        luna_client::images::lost_writes::require_none(source.path)?;
        args.targets.iter().try_for_each(|target| NewFile::check(NewKind::Clone, &source, target))?;
        let print = if args.json { created::print_json } else { created::print_lines };
        print(&args.targets, true);
        return Ok(());
    }
    let mut clones = Vec::new();
    let result = args.targets.iter().try_for_each(|target| {
        let mut file = NewFile::create(NewKind::Clone, &source, target.clone())?;
        file.fill(&source)?;
        file.give_rights(&source)?;
        file.publish()?;
        clones.push(target.clone());
        NewFile::keep([file]);
        Ok(())
    });
    // If one clone failed, the earlier ones must still be made durable.
    let result = clones.last().map_or(Ok(()), |target| make_durable(target)).and(result);
    new_file::remove_left(args.targets.iter().map(|target| dir_of(target)));
    if args.json {
        created::print_json(&clones, false);
    }
    result
}
