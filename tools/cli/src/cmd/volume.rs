//! `luna volume`: shows, adds, replaces and removes the LUNs of a volume while all hosts use it. The daemon does the work
//! (`node/src/luns/changes.rs`, `node/src/luns/mover.rs`); this command shows how far it is.

use super::certify::content::require_fit;
use crate::output::table::{self, fitted, left, right};
use crate::output::terminal::bar_style;
use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use luna_client::duration;
use luna_client::lun_check::require_lun;
use luna_client::luns::content::keep_private;
use luna_client::size::human;
use luna_client::{daemon, mounts};
use luna_control::volume::{Lun, Luns, Room};
use luna_control::{Command, Reply, command::LunCommand};
use serde::de::DeserializeOwned;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The daemon waits up to 30 s for the other hosts in each of its steps.
const TIMEOUT: Duration = Duration::from_mins(5);
/// Interval for reading how far a move is.
const TICK: Duration = Duration::from_millis(300);

/// Arguments of `luna volume`.
#[derive(Debug, Args)]
#[command(after_help = "A volume can span up to 32 LUNs. VMs keep running while LUNs are added, replaced and removed.

Examples:
  luna volume status /srv/vms
  luna volume add /srv/vms /dev/mapper/mpathb
  luna volume replace /srv/vms /dev/mapper/mpatha /dev/mapper/mpathc")]
pub struct VolumeArgs {
    #[command(subcommand)]
    pub command: VolumeCommand,
}

/// What `luna volume` does.
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// List the LUNs of the volume and show the progress of a migration
    #[command(after_help = "Examples:\n  luna volume status /srv/vms")]
    Status {
        /// Mount point of the volume [default: the only Luna mount on this host]
        dir: Option<PathBuf>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Add LUNs for more space; every host must be able to see them
    #[command(after_help = "Examples:\n  luna volume add /srv/vms /dev/mapper/mpathb")]
    Add {
        /// Mount point of the volume
        dir: PathBuf,
        /// The new LUNs
        #[arg(value_name = "LUN", required = true)]
        luns: Vec<String>,
        /// Stripe data across the new LUNs (two or more) in units of 1 MiB, so that a single image gets their combined throughput
        #[arg(long)]
        stripe: bool,
        /// Use the LUNs even if they hold other data, which is destroyed, or if 'luna certify' found them unsafe
        #[arg(long, short = 'f')]
        force: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Migrate all data from one LUN to another, for example to replace an array
    #[command(
        after_help = "The migration continues if this command is interrupted. If the host that is copying fails, another host takes over. \
Do not unmap the old LUN until 'luna volume status' no longer lists it.

Examples:
  luna volume replace /srv/vms /dev/mapper/mpatha /dev/mapper/mpathc
  luna volume replace /srv/vms 0 nbd://san2/vms"
    )]
    Replace {
        /// Mount point of the volume
        dir: PathBuf,
        /// The old LUN: its number in 'luna volume status', or its current address on this host
        old: String,
        /// The new LUN
        new: String,
        /// Use the new LUN even if it holds other data, which is destroyed, or if 'luna certify' found it unsafe
        #[arg(long, short = 'f')]
        force: bool,
        /// Return without waiting for the migration to finish
        #[arg(long)]
        background: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Remove a LUN after migrating its data to the remaining LUNs
    #[command(after_help = "Examples:\n  luna volume remove --dry-run /srv/vms /dev/mapper/mpathb")]
    Remove {
        /// Mount point of the volume
        dir: PathBuf,
        /// The LUN: its number in 'luna volume status', or its current address on this host
        lun: String,
        /// Only check whether the LUN can be removed
        #[arg(long)]
        dry_run: bool,
        /// Return without waiting for the migration to finish
        #[arg(long)]
        background: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

/// Runs the command.
pub fn run(args: &VolumeArgs) -> Result<()> {
    match &args.command {
        VolumeCommand::Status { dir, json } => {
            show(&ask(&mounts::chosen(dir.as_deref())?.dir, LunCommand::Status)?, *json);
        }
        VolumeCommand::Add { dir, luns, stripe, force, json } => {
            let luns: Vec<String> = luns.iter().map(|lun| absolute(lun)).collect::<Result<_>>()?;
            let (dir, _lun) = to_change(dir)?;
            luns.iter().try_for_each(|lun| require_fit(&dir, lun, *force))?;
            let status = ask(&dir, LunCommand::Add { luns: luns.clone(), stripe: *stripe, force: *force })?;
            for lun in &luns {
                keep_private(Path::new(lun));
            }
            show(&status, *json);
        }
        VolumeCommand::Replace { dir, old, new, force, background, json } => {
            let (dir, _lun) = to_change(dir)?;
            let new = absolute(new)?;
            let lun = chosen(&dir, old)?;
            require_fit(&dir, &new, *force)?;
            let status = ask(&dir, LunCommand::Replace { old: word(&lun), new: new.clone(), force: *force })?;
            keep_private(Path::new(&new));
            eprintln!("luna: replacing {} with {new}", title(&lun));
            wait(&dir, (status, lun), *background, *json)?;
        }
        VolumeCommand::Remove { dir, lun, dry_run, background, json } => {
            let (dir, _lun) = to_change(dir)?;
            let lun = chosen(&dir, lun)?;
            let command = LunCommand::Remove { lun: word(&lun), dry_run: *dry_run };
            if *dry_run && !*json {
                let room = ask::<Room>(&dir, command)?;
                let needed = human(room.needed_bytes);
                let free = human(room.free_bytes);
                println!("{} can be removed: {needed} would move, the other LUNs have room for {free}", title(&lun));
            } else if *dry_run {
                let mut room = ask::<Room>(&dir, command)?.json;
                room["chosen"] = lun.json;
                println!("{room}");
            } else {
                let status = ask(&dir, command)?;
                eprintln!("luna: removing {}", title(&lun));
                wait(&dir, (status, lun), *background, *json)?;
            }
        }
    }
    Ok(())
}

/// The mount point, if its LUNs answer.
fn to_change(dir: &Path) -> Result<(PathBuf, luna_lun::Reminder)> {
    let mount = mounts::luna_at(dir)?;
    let lun = require_lun(&mount, None)?;
    Ok((mount.dir, lun))
}

fn ask<T: DeserializeOwned + Default>(dir: &Path, command: LunCommand) -> Result<Reply<T>> {
    let _reminder = luna_lun::Reminder::new(|| eprintln!("luna: waiting until every host uses the new map of the volume"));
    daemon::ask_with_timeout(dir, &Command::Volume(command), TIMEOUT)
}

/// The daemon has another working directory.
fn absolute(lun: &str) -> Result<String> {
    ensure!(!lun.contains(['\n', '\t']), "the address {lun:?} has a tab or a line break; use a link to the LUN without one");
    if lun.contains("://") { Ok(lun.to_owned()) } else { Ok(mounts::absolute(Path::new(lun))?.display().to_string()) }
}

/// The LUN of the volume that the user means by a number or an address, as in the reply to `status`.
fn chosen(dir: &Path, lun: &str) -> Result<Reply<Lun>> {
    let address = if lun.parse::<u32>().is_ok() { lun.to_owned() } else { absolute(lun)? };
    ask(dir, LunCommand::Find(address))
}

/// Names a LUN by its identity, because another LUN may take its number.
fn word(lun: &Lun) -> String {
    format!("id={}", lun.id)
}

fn title(lun: &Lun) -> String {
    let size = human(lun.bytes);
    let address = lun.lun.as_deref().unwrap_or_default();
    format!("LUN {} ({size}, {address} on this host)", lun.number)
}

/// Shows a bar until everything has moved away from `lun`. The move goes on if this command ends.
fn wait(dir: &Path, (mut status, lun): (Reply<Luns>, Reply<Lun>), background: bool, json: bool) -> Result<()> {
    let bar = indicatif::ProgressBar::new(1000).with_style(bar_style("moving"));
    let mut trouble = None;
    while let Some(progress) = status.moving().filter(|_| !background) {
        if trouble != progress.trouble {
            trouble.clone_from(&progress.trouble);
            trouble.iter().for_each(|why| bar.suspend(|| eprintln!("luna: interrupted, trying again: {why}")));
        }
        bar.set_position(progress.done_permille);
        std::thread::sleep(TICK);
        status = ask(dir, LunCommand::Status)?;
    }
    bar.finish_and_clear();
    status.json["chosen"] = lun.json;
    show(&status, json);
    Ok(())
}

fn show(status: &Reply<Luns>, json: bool) {
    if json {
        println!("{}", status.json);
        return;
    }
    let rows = status.luns.iter().map(|lun| {
        let address = lun.lun.clone().unwrap_or_default();
        [lun.number.to_string(), human(lun.bytes), human(lun.data_bytes), lun.state.to_string(), address]
    });
    table::print([right("no.", 3), right("size", 10), right("of volume", 10), left("state", 13), fitted("LUN")], rows);
    for lun in status.map.iter().flat_map(|map| &map.silent_luns) {
        let address = lun.lun.as_deref().unwrap_or_default();
        let silence = duration::estimate(lun.ms / 1000);
        println!("{address} has completed no I/O from this host for {silence}; check the LUN and its paths");
    }
    if let Some(progress) = status.moving() {
        let done = progress.done_permille as f64 / 10.0;
        let left = progress.seconds_left.map_or_default(|s| format!(", about {} left", duration::estimate(s)));
        println!("moving: {done:.1} % done{left}; the volume remains online");
        if !progress.waits_for.is_empty() {
            println!("waiting for {}", progress.waits_for.join(", "));
        }
        if let Some(trouble) = &progress.trouble {
            println!("interrupted, trying again: {trouble}");
        }
    }
}
