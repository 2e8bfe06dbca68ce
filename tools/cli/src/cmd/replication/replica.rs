//! `luna replica`: one subcommand for each thing that can be done with recovery points.

use super::checks::Checks;
use super::points::{self, Pruning, Request, Scope, Work};
use crate::cmd::patience::Patience;
use crate::output::print_json;
use anyhow::{Result, ensure};
use luna_backup::repository::Repository;
use luna_client::escape::escaped;
use luna_client::lun_check::require_lun_of;
use luna_guests::recovery::NewVm;
use luna_inventory::jobs::JobStore;
use luna_inventory::vms::selection::require_unambiguous_path;
use luna_replication::list::{self, At, Guests};
use luna_replication::restore::RestoreOptions;
use std::path::{Path, PathBuf};

/// For those who look for their backups among the replicas.
pub const BACKUP_ADVICE: &str =
    "to restore a VM from a backup, use 'luna vm restore REPOSITORY VM', which is the same as 'luna backup restore'";

/// Arguments of `luna replica`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "'luna protect --replicate' sends recovery points to a second site. These commands work on them there, for all VMs \
in a directory or for one. If a command is interrupted, run it again.

Exit status: 0 on success, 1 on failure, 3 if an administrator must decide.

Examples:
  luna replica list /srv/vms/replica
  luna replica test /srv/vms/replica web --as web-test --into /srv/vms/test
  luna replica failover /srv/vms/replica --register
  luna replica prune /srv/vms/replica --before 2026-12-01 --dry-run"
)]
pub struct ReplicaArgs {
    #[command(subcommand)]
    action: Action,
}

impl ReplicaArgs {
    /// See [`crate::looking`].
    pub fn only_looks(&self) -> bool {
        matches!(self.action, Action::List(_))
    }
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List the recovery points
    #[command(after_help = "Examples:
  luna replica list /srv/vms/replica
  luna replica list /srv/vms/replica web")]
    List(Selection),
    /// Create instant test copies, while replication continues
    #[command(after_help = "Examples:
  luna replica test /srv/vms/replica web --as web-test --into /srv/vms/web-test
  luna replica test /srv/vms/replica --into /srv/vms/test
  luna replica test /srv/vms/replica/100 --into /srv/vms/files")]
    Test {
        #[command(flatten)]
        selection: Selection,
        /// An empty or new directory. It stands for the root of the volume, unless DIR is the replica directory of one VM
        #[arg(long, value_name = "TEST_DIR")]
        into: PathBuf,
        /// Define the copy as a new VM with this name or ID and no network; --into is then its directory
        #[arg(long = "as", value_name = "NAME", value_parser = NewVm::parse_name)]
        new_name: Option<String>,
        #[command(flatten)]
        point: PointArgs,
    },
    /// Create the images at their real paths, and make this site the primary one
    #[command(after_help = "Make sure first that the VMs at the other site are off, and stay off.

Examples:
  luna replica failover /srv/vms/replica --register
  luna replica failover /srv/vms/replica web --replace --at '2026-12-27 11:30'")]
    Failover {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        point: PointArgs,
        /// Define the guests in Proxmox VE or libvirt on this host; with --replace, even if they are defined already
        #[arg(long)]
        register: bool,
    },
    /// Begin a planned failover at the primary site: send the last recovery points of the stopped VMs
    #[command(after_help = "When it has succeeded, run 'luna replica failover DIR --replace' at the other site.

Examples:
  luna replica handover /srv/vms
  luna replica handover /srv/vms web")]
    Handover(Selection),
    /// Delete old recovery points, except for last good copies
    #[command(after_help = "Examples:
  luna replica prune /srv/vms/replica --before 2026-12-01 --dry-run")]
    Prune {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        pruning: Pruning,
    },
}

#[derive(Debug, clap::Args)]
struct Selection {
    /// The directory to which the VMs are replicated, or the replica directory of one VM; 'handover' also takes that of the VMs
    dir: PathBuf,
    /// The ID, name or path of one VM in it; ./PATH is never taken for a name [default: all]
    vm: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    patience: Patience,
}

#[derive(Debug, clap::Args)]
struct PointArgs {
    /// The name of a recovery point, a time such as '2026-12-27 11:30', or a day [default: the newest]
    #[arg(long, value_name = "TIME", value_parser = At::parse)]
    at: Option<At>,
    /// Replace existing images, and keep the content of each as a snapshot IMAGE@before-NAME
    #[arg(long)]
    replace: bool,
    /// Show what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    checks: Checks,
}

impl Selection {
    /// Selects a replica directory or a tree of them, and does the work that `plan` derives from that directory and its scope.
    fn run(&self, guests: Guests, plan: impl FnOnce(&Path, Scope) -> Result<(Scope, Work)>) -> Result<()> {
        let _lun = require_lun_of(&self.dir, Some(self.patience.into()))?;
        let is_repository = Repository::at(&self.dir).is_ok_and(|repository| repository.require_mounted().is_ok());
        ensure!(!is_repository, "{} is a backup repository, not a replica directory; {BACKUP_ADVICE}", escaped(&self.dir));
        let dir = match &self.vm {
            Some(vm) => list::set_of_vm(&self.dir, vm, guests)?,
            None => {
                list::require_unambiguous_directory(&self.dir)?;
                self.dir.clone()
            }
        };
        let scope = if list::sets_below(&dir)? == [dir.canonicalize()?] { Scope::Set } else { Scope::Tree };
        let (scope, work) = plan(&dir, scope)?;
        points::run(&Request { dir, scope, work, prints_json: self.json })
    }

    /// What a test and a failover have in common. `dir` is the selected directory.
    fn restore_options(&self, dir: &Path, point: &PointArgs) -> Result<RestoreOptions> {
        let at = match &self.vm {
            Some(vm) => list::point_of_guest(dir, vm, point.at.clone())?,
            None => point.at.clone(),
        };
        Ok(RestoreOptions {
            dir: dir.to_owned(),
            // `latest` gets the same checks as no --at.
            at: at.filter(|at| !matches!(at, At::Time(time) if *time == jiff::Timestamp::MAX)),
            replace: point.replace,
            allows: point.checks.allowances(),
            overrides: point.checks.overrides(),
            is_dry_run: point.dry_run,
            ..RestoreOptions::default()
        })
    }
}

fn hand_over(selection: &Selection) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "only root can hand over the VMs of a policy");
    let _lun = require_lun_of(&selection.dir, Some(selection.patience.into()))?;
    let (store, directory) = JobStore::holding(&selection.dir)?;
    require_unambiguous_path(&selection.dir)?;
    list::require_unambiguous_directory(&selection.dir)?;
    let vms = luna_protect::handover::hand_over(&store, &directory, selection.vm.as_deref())?;
    let failed = vms.iter().filter(|vm| vm.error.is_some()).count();
    if selection.json {
        print_json(&vms);
    } else {
        for vm in &vms {
            let outcome = match (&vm.error, &vm.recovery_point) {
                (Some(error), _) => format!("failed: {error}"),
                (None, Some(point)) => format!("sent the last recovery point, {point}"),
                (None, None) => "already handed over".to_owned(),
            };
            println!("{}: {outcome}", escaped(&vm.vm));
        }
        if failed == 0 {
            println!("Keep these VMs off here, and run 'luna replica failover DIR --replace --register' at the other site.");
        }
    }
    ensure!(failed == 0, "{failed} of {} VMs were not handed over; do not fail those over until this command has succeeded", vms.len());
    Ok(())
}

/// Runs the command.
pub fn run(args: &ReplicaArgs) -> Result<()> {
    match &args.action {
        Action::List(selection) => selection.run(Guests::PresentAndFormer, |_, scope| Ok((scope, Work::List))),
        Action::Test { selection, into, new_name, point } => selection.run(Guests::PresentAndFormer, |dir, scope| {
            let options = RestoreOptions { into: Some(into.clone()), new_name: new_name.clone(), ..selection.restore_options(dir, point)? };
            ensure!(new_name.is_none() || scope == Scope::Set, "--as creates one VM; specify its ID or name after the directory");
            // The copies of a VM that was selected by its name keep their paths, like those of all VMs.
            let keeps_paths = new_name.is_none() && selection.vm.is_some();
            Ok((if keeps_paths { Scope::Tree } else { scope }, Work::Restore(options)))
        }),
        Action::Failover { selection, point, register } => selection.run(Guests::PresentAndFormer, |dir, scope| {
            Ok((scope, Work::Restore(RestoreOptions { registers: *register, ..selection.restore_options(dir, point)? })))
        }),
        Action::Handover(selection) => hand_over(selection),
        Action::Prune { selection, pruning } => selection.run(Guests::Present, |_, scope| Ok((scope, Work::Prune(pruning.clone())))),
    }
}
