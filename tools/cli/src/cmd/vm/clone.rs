//! `luna vm clone`.

use super::volume::Volume;
use crate::cmd::backup::outcome::{Outcome, report};
use crate::cmd::overrides::OVERRIDES;
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::local_time::warn_if_in_future;
use luna_client::progress;
use luna_guests::recovery::{Cloned, NewVm, Original};
use luna_inventory::jobs::{JobStore, STORE_DIRECTORY};
use luna_recovery::Overrides;
use serde::Serialize;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const IDENTITY_ADVICE: &str = "a clone still has the host name, machine ID and SSH host keys or SID of its original, and any static IP \
address; change them with cloud-init, virt-sysprep or Sysprep. It has a new TPM, so a disk that is sealed to the old one needs its recovery key";

/// Arguments of `luna vm clone`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "No data is copied, whatever the size of the disks. Each clone gets a directory with its name, and is defined on this \
host, but not started. It has a new UUID, new MAC addresses, a new TPM, and the UEFI variables of its original. Devices that two VMs cannot \
share are removed, with a warning. A clone of a running VM is crash-consistent. If the command is interrupted, run it again. On Proxmox VE, \
use 'qm clone'.

Examples:
  luna vm clone /srv/vms template web1 web2
  luna vm clone /srv/vms web web-test --at before-upgrade"
)]
pub struct CloneArgs {
    /// Mount point of the volume, or a directory on it
    dir: PathBuf,
    /// The name, UUID or path of the original
    vm: PathBuf,
    /// The names of the new VMs
    #[arg(required = true, value_name = "NAME", value_parser = NewVm::parse_name)]
    names: Vec<String>,
    /// The name of a snapshot, a time such as '2026-12-27 11:30', or a day [default: the present state]
    #[arg(long, value_name = "SNAPSHOT")]
    at: Option<String>,
    /// Create their directories in this one, on the same volume [default: beside the original]
    #[arg(long, value_name = "DIR")]
    into: Option<PathBuf>,
    /// Show what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Leave out the disks that are not on this volume
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    ignore_other_disks: bool,
    /// Clone a snapshot even if its backing file has been modified since, which may corrupt the clone
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    ignore_overlays: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct CloneJson {
    dry_run: bool,
    #[serde(flatten)]
    cloned: Cloned,
}

impl Outcome for CloneJson {
    fn text(&self) -> String {
        let Cloned { directory, files, .. } = &self.cloned;
        let verb = if self.dry_run { "would be defined" } else { "defined" };
        format!("{verb} on this host, with {} in {}", escaped(files.join(", ")), escaped(directory))
    }

    fn defect(&self) -> Option<&String> {
        self.cloned.outcome.defects.first()
    }
}

fn parent_on(volume: &Volume, given: &Path) -> Result<PathBuf> {
    let (store, parent) = JobStore::holding(given)?;
    ensure!(store.root == volume.store.root, "a clone must be on the volume of its original; move it afterwards with 'virsh blockcopy'");
    ensure!(!parent.starts_with(store.root.join(STORE_DIRECTORY)), "{} belongs to Luna; choose another directory", escaped(given));
    Ok(parent)
}

/// Runs the command.
pub fn run(args: &CloneArgs) -> Result<()> {
    warn_if_in_future(args.at.as_deref());
    ensure!(BTreeSet::from_iter(&args.names).len() == args.names.len(), "each clone needs a name of its own");
    let volume = Volume::open(&args.dir)?;
    let parent = args.into.as_deref().map(|given| parent_on(&volume, given)).transpose()?;
    let vm = volume.named_with(&args.vm, Overrides { ignores_overlays: args.ignore_overlays, ..Overrides::default() })?;
    let original = vm
        .require_libvirt(|tool, id| format!("{tool} clone {id} NEW_ID"))
        .and_then(|()| vm.require_all_disks_here(args.ignore_other_disks))
        .and_then(|()| Original::of(&vm, &volume.inventory, args.at.as_deref(), args.dry_run))
        .with_context(|| format!("cannot clone {}", escaped(vm.name())))?;
    let has_cloned = Cell::new(false);
    let clone = |name: &String| {
        let cloned = original.clone_as(name, parent.as_deref()).with_context(|| format!("cannot create {}", escaped(name)));
        has_cloned.set(has_cloned.get() || cloned.is_ok());
        (name.clone(), cloned.map(|cloned| CloneJson { dry_run: args.dry_run, cloned }))
    };
    let result = report(args.names.iter().map(clone), args.json);
    if has_cloned.get() {
        progress::notice(IDENTITY_ADVICE);
    }
    result
}
