//! `luna receive`: the other end of `luna send`, which ssh starts.

use super::send::parse_keep_days;
use anyhow::{Result, ensure};
use luna_replication::receive::{ReceiveOptions, receive};
use std::{
    io::{IsTerminal, stdin, stdout},
    os::fd::AsFd,
    path::PathBuf,
};

/// Arguments of `luna receive`.
#[derive(Debug, clap::Args)]
#[command(after_help = "'luna send' starts this command through ssh. To restrict a sender's key to it, add this line to authorized_keys:

  restrict,command=\"/usr/sbin/luna receive --only /srv/vms/replica --keep 30\" ssh-ed25519 AAAA...

Whoever steals that key can add recovery points, but cannot change the earlier ones or shorten their retention.

Examples:
  luna receive --only /srv/vms/replica --keep 30")]
pub struct ReceiveArgs {
    /// Accept only replica directories below this directory
    #[arg(long, value_name = "DIR")]
    pub only: Option<PathBuf>,
    /// How many days of recovery points to keep [default: as the sender asks; with --only, it can only ask for more]
    #[arg(long, value_name = "DAYS", value_parser = parse_keep_days)]
    pub keep: Option<u32>,
}

/// Runs the command.
pub fn run(args: &ReceiveArgs) -> Result<()> {
    ensure!(!stdin().is_terminal(), "luna receive is started by 'luna send' on the other site, not on a terminal; see 'luna help send'");
    let options = ReceiveOptions { only: args.only.clone(), keep_days: args.keep };
    receive(&options, stdin().as_fd().try_clone_to_owned()?, stdout().as_fd().try_clone_to_owned()?)
}
