//! `luna doctor`: prints the findings of [`luna_health::doctor`].

use crate::cmd::{fstab_check, predecessor};
use anyhow::{Result, ensure};
use clap::Args;
use luna_certify::Remark;
use luna_health::doctor::{self, Finding, HeldVolume, State};
use std::path::{Path, PathBuf};

/// Findings that `luna mount` prints at most.
const MAX_HINTS: usize = 3;

const HELP: &str = "Prints one line per finding, with its impact and the recommended action, and changes nothing. 'bad' needs action \
now; 'warn' can cause trouble later. If there are no findings, only the number of checks is printed. For a mount, the cluster is checked \
as seen from this host, so run the command on every host. docs/reference/doctor.md lists the checks. --json lists all checks, with \
the keys check, state (ok, warn or bad), subject, found, why and do.

The exit status is 1 if any finding is 'bad', and 0 otherwise.

Examples:
  luna doctor                        # this host and all its Luna mounts
  luna doctor /srv/vms               # one mount
  luna doctor /dev/mapper/WWID       # a LUN, before the first mount
  luna doctor --json | jq '.[] | select(.state != \"ok\")'";

/// Arguments of `luna doctor`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub struct DoctorArgs {
    /// A mount point or a LUN [default: all Luna mounts on this host]
    #[arg(value_name = "LUN|DIR")]
    pub target: Option<PathBuf>,
    /// Print the results of all checks as JSON
    #[arg(long)]
    pub json: bool,
}

/// Runs the command.
pub fn run(args: &DoctorArgs) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "luna doctor needs root to query the daemons and the block devices");
    let all = examine(args.target.as_deref())?;
    if args.json {
        println!("{}", serde_json::to_string_pretty(&all)?);
    } else {
        print!("{}", doctor::lines(&all));
    }
    if all.iter().any(|f| f.state == State::Bad) {
        std::process::exit(1);
    }
    Ok(())
}

/// The results of all checks.
pub fn examine(target: Option<&Path>) -> Result<Vec<Finding>> {
    doctor::examine(target, held_volumes(), fstab_check::failing_lines())
}

/// Prints what is wrong with the LUN of a mount, if it is a SAN disk. Reads only sysfs.
pub fn print_hints(lun: &str) {
    let mut found = doctor::mount_hints(lun);
    found.truncate(MAX_HINTS);
    found.iter().for_each(|f| eprintln!("luna: {}: {}; {}. Action: {}", f.subject, f.found, f.why, f.advice));
}

/// What is wrong with a SAN disk, for `luna certify`.
pub fn remarks(lun: &str) -> Vec<Remark> {
    let found = doctor::examine_san_lun(lun);
    let remark = |f: Finding| Remark { check: f.check, is_bad: f.state == State::Bad, found: f.found, means: f.why, change: f.advice };
    found.into_iter().filter(|f| f.state != State::Ok).map(remark).collect()
}

fn held_volumes() -> Vec<HeldVolume> {
    let held = |daemon: predecessor::Predecessor| Some(HeldVolume { dir: daemon.dir(), holders: daemon.describe_holders()? });
    predecessor::unreachable().into_iter().filter_map(held).collect()
}
