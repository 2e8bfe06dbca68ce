//! `luna vm list`: prints the [`Overview`] of a directory tree or of one VM.

use crate::output::print_json;
use crate::output::table::{self, fitted, right};
use anyhow::{Result, ensure};
use luna_client::escape::escaped;
use luna_client::lun_check::require_lun_of;
use luna_client::size::human;
use luna_client::{local_time, mounts, progress};
use luna_inventory::disks::human_or_unknown;
use luna_inventory::jobs::JobStore;
use luna_inventory::vms::selection::listed_source;
use luna_protect::overview::{Overview, Unused, Vm, VmSnapshot};
use std::path::PathBuf;

/// Arguments of `luna vm list`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Columns:
  HOST        the host that has the VM's disks open for writing, or in parentheses, those that have defined it
  PROTECTION  its state in 'luna protect', which also gives the reasons
  USED        allocated space, including blocks shared with snapshots and clones
  FREES       space that would be freed by deleting all listed disks of the VM, or the unused image, with their snapshots and
              what is kept for the next backup; the VMs are sorted by this

Luna knows only the definitions that 'luna protect' or 'luna backup run' has saved. Before you delete an unused image, check that \
no other guest needs it.

Examples:
  luna vm list /srv/vms
  luna vm list /srv/vms web")]
pub struct ListArgs {
    /// Mount point of the volume, or a directory on it [default: the only Luna mount on this host]
    dir: Option<PathBuf>,
    /// Show only the VM with this name, ID or path, and list its snapshots
    vm: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl ListArgs {
    pub(super) fn of_vm(dir: PathBuf, vm: PathBuf, json: bool) -> Self {
        Self { dir: Some(dir), vm: Some(vm), json }
    }
}

/// Runs the command.
pub fn run(args: &ListArgs) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "only root can list VMs; 'luna disks' lists their images");
    let given = args.dir.clone().map_or_else(|| mounts::chosen(None).map(|mount| mount.dir), Ok)?;
    let _lun = require_lun_of(&given, None)?;
    let (store, directory) = JobStore::holding(&given)?;
    ensure!(directory.is_dir(), "{} is not a directory; specify the mount point, and then the VM", escaped(&given));
    let overview = match &args.vm {
        Some(word) => Overview::of_vm(&store, &directory, word)?,
        None => Overview::of_tree(&store, &directory)?,
    };
    if args.json {
        print_json(&overview);
    } else {
        print(&overview);
    }
    overview.errors.iter().for_each(|error| progress::notice(escaped(error)));
    ensure!(overview.errors.is_empty(), "the list of {} is incomplete", escaped(&given));
    Ok(())
}

fn print(overview: &Overview) {
    let columns =
        [fitted("VM"), fitted("GUEST"), fitted("HOST"), fitted("PROTECTION"), right("USED", 10), right("FREES", 10), fitted("DISKS")];
    let mut vms = Vec::from_iter(&overview.vms);
    vms.sort_by_key(|vm| std::cmp::Reverse(vm.reclaimable));
    table::print(columns, vms.into_iter().map(vm_cells));
    match overview.snapshots.as_deref() {
        None => {}
        Some([]) => println!("\nIt has no snapshots."),
        Some(snapshots) => {
            println!();
            table::print([fitted("SNAPSHOT"), fitted("TAKEN"), fitted("DISKS")], snapshots.iter().map(snapshot_cells));
        }
    }
    if !overview.unused.is_empty() {
        println!();
        let columns = [fitted("UNUSED IMAGE"), right("SNAPSHOTS", 9), right("FREES", 10), fitted("REASON")];
        table::print(columns, overview.unused.iter().map(unused_cells));
    }
}

fn joined<'a>(words: impl IntoIterator<Item = &'a String>) -> String {
    let words: Vec<String> = words.into_iter().map(escaped).collect();
    if words.is_empty() { "-".into() } else { words.join(", ") }
}

fn vm_cells(vm: &Vm) -> [String; 7] {
    let path = escaped(listed_source(&vm.vm));
    let used = human(vm.disks.iter().map(|disk| disk.used).sum());
    let is_stopped = vm.hosts.is_empty() && !vm.defined_on.is_empty();
    let hosts = if is_stopped { format!("({})", joined(&vm.defined_on)) } else { joined(&vm.hosts) };
    [
        path,
        joined(&vm.names),
        hosts,
        vm.state.name().into(),
        used,
        human_or_unknown(vm.reclaimable),
        joined(vm.disks.iter().map(|disk| &disk.file)),
    ]
}

fn snapshot_cells(snapshot: &VmSnapshot) -> [String; 3] {
    let taken = local_time::from_unix_ms(snapshot.taken_ms).unwrap_or_else(|| "-".into());
    [escaped(&snapshot.name), taken, joined(&snapshot.disks)]
}

fn unused_cells(unused: &Unused) -> [String; 4] {
    let reason = if unused.deleted { "only its snapshots are left" } else { "no saved definition names it" };
    [escaped(&unused.image), unused.snapshots.len().to_string(), human_or_unknown(unused.reclaimable), reason.into()]
}
