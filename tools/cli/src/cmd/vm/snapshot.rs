//! `luna vm snapshot`.

use super::list::{self, ListArgs};
use super::volume::Volume;
use crate::cmd::overrides::OVERRIDES;
use crate::output::print_json;
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::snapshots::create::time_as_name;
use luna_client::{paste, progress};
use luna_guests::recovery::NamedVm;
use luna_protect::definitions::{save_for_backup, save_one};
use serde::Serialize;
use std::path::PathBuf;

fn parse_name(name: &str) -> Result<String> {
    let is_forbidden = |letter: char| letter.is_control() || matches!(letter, '/' | '@');
    ensure!(!name.is_empty() && !name.contains(is_forbidden), "the name must not be empty, or contain '/', '@' or control characters");
    Ok(name.to_owned())
}

/// Arguments of `luna vm snapshot`.
#[derive(Debug, clap::Args)]
#[command(after_help = "The VM can keep running. The snapshot is crash-consistent, and does not have the VM's memory. Each disk gets the \
file IMAGE@NAME. On another host than the VM's own, the command takes the definition and the firmware state that were last saved on the \
volume. 'luna vm rollback' returns to the snapshot. On Proxmox VE, use 'qm snapshot'.

Examples:
  luna vm snapshot /srv/vms web --name before-upgrade
  luna vm snapshot /srv/vms web --list
  luna vm snapshot /srv/vms web --delete before-upgrade")]
pub struct SnapshotArgs {
    /// Mount point of the volume, or a directory on it
    dir: PathBuf,
    /// The name, UUID or path of the VM
    vm: PathBuf,
    /// Name of the snapshot [default: the date and time in UTC]
    #[arg(long, value_parser = parse_name, conflicts_with_all = ["list", "delete"])]
    name: Option<String>,
    /// List the snapshots of the VM instead, as 'luna vm list' does
    #[arg(long, conflicts_with_all = ["delete", "dry_run"])]
    pub(super) list: bool,
    /// Delete this snapshot instead
    #[arg(long, value_name = "SNAPSHOT", value_parser = parse_name)]
    delete: Option<String>,
    /// Show what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Leave out the disks that are not on this volume
    #[arg(long, conflicts_with_all = ["list", "delete"], help_heading = OVERRIDES, hide_short_help = true)]
    ignore_other_disks: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct SnapshotJson<'a> {
    vm: String,
    dry_run: bool,
    snapshot: &'a str,
    files: Vec<String>,
}

fn save_definition(volume: &Volume, vm: &NamedVm) -> Result<()> {
    if let Some(hosts) = vm.remote_hosts() {
        progress::notice(format!("the definition and the firmware state are those that {hosts} has last saved"));
        return Ok(());
    }
    match vm.unsaved_home() {
        Some(home) => save_for_backup(&[home]),
        None => save_one(&volume.store, &vm.source())?.into_iter().try_for_each(Err),
    }
}

fn take(args: &SnapshotArgs, volume: &Volume, vm: &NamedVm, name: &str) -> Result<Vec<PathBuf>> {
    vm.require_libvirt(|tool, id| format!("{tool} snapshot {id} {}", paste::word(args.name.as_deref().unwrap_or("NAME"))))?;
    vm.require_all_disks_here(args.ignore_other_disks)?;
    let planned = vm.take_snapshot(&volume.inventory, name, true)?;
    if args.dry_run {
        return Ok(planned);
    }
    save_definition(volume, vm)?;
    let volume = Volume::open(&args.dir)?;
    volume.named(&args.vm)?.take_snapshot(&volume.inventory, name, false)
}

/// Runs the command.
pub fn run(args: &SnapshotArgs) -> Result<()> {
    if args.list {
        return list::run(&ListArgs::of_vm(args.dir.clone(), args.vm.clone(), args.json));
    }
    let volume = Volume::open(&args.dir)?;
    let vm = volume.named(&args.vm)?;
    let name = args.delete.clone().or(args.name.clone()).unwrap_or_else(|| time_as_name(jiff::Timestamp::now()));
    let (result, verb, past) = if args.delete.is_some() {
        let managed = vm.require_libvirt(|tool, id| format!("{tool} delsnapshot {id} {}", paste::word(&name)));
        (managed.and_then(|()| vm.delete_snapshot(&volume.inventory, &name, args.dry_run)), "delete", "deleted")
    } else {
        (take(args, &volume, &vm, &name), "create", "created")
    };
    let shown = escaped(vm.name());
    let files = result.with_context(|| format!("cannot {verb} the snapshot {} of {shown}", escaped(&name)))?;
    if args.json {
        let files = files.iter().map(|file| file.to_string_lossy().into_owned()).collect();
        print_json(&SnapshotJson { vm: vm.name().to_owned(), dry_run: args.dry_run, snapshot: &name, files });
        return Ok(());
    }
    println!("{shown}: {} the snapshot {}", if args.dry_run { format!("would {verb}") } else { past.to_owned() }, escaped(&name));
    for file in files {
        println!("  {}", escaped(file));
    }
    Ok(())
}
