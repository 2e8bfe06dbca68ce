//! `luna notify`: runs or tests [`luna_health::notify`].

use anyhow::{Result, bail, ensure};
use clap::{ArgGroup, Args};
use luna_client::escape::escaped;
use luna_client::{duration, mounts};
use luna_health::notify;
use std::path::PathBuf;
use std::time::Duration;

const DELAYS: std::ops::RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(1);
const AFTER_HELP: &str = "\
The service luna-notify sends a message when 'luna status' has reported a problem for a minute, repeats it daily, and sends another one \
when the problem is resolved. 'luna setup' enables the service. Messages go to the journal, and by sendmail to root; the setting notify of \
'luna tune' names other addresses or a program.

Examples:
  luna tune /srv/vms notify=ops@example.org
  luna notify --test";

fn parse_delay(text: &str) -> Result<Duration, &'static str> {
    duration::parse(text).ok().filter(|delay| DELAYS.contains(delay)).ok_or("a delay is a time from 1s to 1h, such as 5min")
}

/// The arguments of `luna notify`.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP, group(ArgGroup::new("action").required(true)))]
pub struct NotifyArgs {
    /// The mount point [default: all Luna volumes of this host]
    dir: Option<PathBuf>,
    /// Send a test message now
    #[arg(long, group = "action")]
    test: bool,
    /// Keep watching the volumes; this is luna-notify.service
    #[arg(long, group = "action")]
    serve: bool,
    /// With --serve, how long a problem must last, or be over, before a message is sent
    #[arg(long, value_name = "TIME", default_value = "1min", conflicts_with = "test", value_parser = parse_delay)]
    delay: Duration,
}

/// Runs the command.
pub fn run(args: &NotifyArgs) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "only root can watch the volumes and send their messages");
    let only = args.dir.as_deref().map(mounts::absolute).transpose()?;
    if args.serve {
        return notify::serve(only.as_deref(), args.delay);
    }
    let dirs = notify::mount_points(only.as_deref())?;
    if dirs.is_empty() {
        bail!("{} is not part of a cluster, so nothing is reported about it", escaped(mounts::chosen(only.as_deref())?.dir));
    }
    for dir in dirs {
        let recipient = notify::send_test(&dir)?;
        println!("{}: a test message is on its way to {}; check that it arrives", escaped(&dir), escaped(recipient.to_string()));
    }
    Ok(())
}
