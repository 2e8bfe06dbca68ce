//! `luna grow`: grows the volume to the size of its LUN. The daemon does the work (`node/src/luns/grow.rs`).

use anyhow::Result;
use luna_client::escape::escaped;
use luna_client::lun_check::require_lun;
use luna_client::manual::page;
use luna_client::size::human;
use luna_client::{daemon, mounts};
use luna_control::{Command, reply::Grown};
use std::path::PathBuf;
use std::time::Duration;

/// The daemon waits up to 30 s for the other hosts in each of its steps.
const TIMEOUT: Duration = Duration::from_mins(3);

/// Arguments of `luna grow`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Extend the LUN on the array first. Each host then reads the new size automatically. If a host does not see it, the \
command names that host and changes nothing. VMs keep running.

Examples:
  luna grow /srv/vms"
)]
pub struct GrowArgs {
    /// Mount point of the volume [default: the only Luna mount on this host]
    pub dir: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Runs the command.
pub fn run(args: &GrowArgs) -> Result<()> {
    let mount = mounts::chosen(args.dir.as_deref())?;
    let _lun = require_lun(&mount, None)?;
    let dir = mount.dir;
    let _reminder = luna_lun::Reminder::new(|| eprintln!("luna: waiting until every host sees the new size"));
    let reply = daemon::ask_with_timeout::<Grown>(&dir, &Command::Grow, TIMEOUT)?;
    if args.json {
        println!("{}", reply.json);
        return Ok(());
    }
    let before = reply.before_bytes;
    let now = reply.bytes;
    if now > before {
        println!("{} is now {}, {} more than before", escaped(&dir), human(now), human(now - before));
    } else {
        println!("{} is already {}, the size of the LUN on this host", escaped(&dir), human(now));
        println!("If the LUN is larger on the array, rescan it on this host: {}, \"A larger LUN\"", page("san.md"));
    }
    Ok(())
}
