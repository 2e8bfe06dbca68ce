//! Decides which command lines only report, so that [`luna_client::looking`] guards them.
//!
//! Invariant: the match has no wildcard, so a new command does not compile until it is classified.

use crate::cli::Command;
use crate::cmd::backup::args::Action as BackupAction;
use crate::cmd::volume::VolumeCommand;
use clap::ArgMatches;
use luna_client::{looking, mounts};
use std::ffi::OsString;

fn has_flag(matches: &ArgMatches, name: &str) -> bool {
    matches!(matches.try_get_one(name), Ok(Some(true))) || matches.subcommand().is_some_and(|(_, inner)| has_flag(inner, name))
}

/// Guards this process if its command only reports. Call it before anything resolves a path.
pub fn guard(command: &Command, matches: &ArgMatches, words: &[OsString]) {
    if !only_looks(command, matches) {
        return;
    }
    looking::begin();
    // The parent of these has a time limit, and would take an early exit for an empty result.
    let is_child = matches!(command, Command::FindFragmented { .. } | Command::ReadReplication { .. });
    if leaves_files_to_children(command) || is_child || has_flag(matches, "wait") {
        return;
    }
    for mount in words.iter().filter_map(|word| mounts::holding(word.as_ref()).ok().flatten()) {
        looking::give_up_when_blocked(&mount.dir);
    }
}

/// These commands must go on reporting during an outage.
fn leaves_files_to_children(command: &Command) -> bool {
    matches!(
        command,
        Command::Status(_)
            | Command::Top(_)
            | Command::Events(_)
            | Command::Web(_)
            | Command::Notify(_)
            | Command::Doctor(_)
            | Command::Setup(_)
            | Command::LogIn { .. }
            | Command::ServeMetrics { .. }
    )
}

/// Whether the command changes nothing, and produces nothing but a report.
fn only_looks(command: &Command, matches: &ArgMatches) -> bool {
    let is_report = match command {
        Command::Status(_) | Command::Disks(_) | Command::Top(_) | Command::Events(_) | Command::Web(_) | Command::Doctor(_) => true,
        Command::Du(_) | Command::Diff(_) | Command::Dump(_) | Command::Notify(_) => true,
        Command::ServeMetrics { .. } | Command::FindFragmented { .. } | Command::ReadReplication { .. } | Command::WebProbe { .. } => true,
        Command::Protect(args) => args.only_looks(),
        Command::Ha(args) => args.only_looks(),
        Command::Vm(args) => args.only_looks(),
        Command::Replica(args) => args.only_looks(),
        Command::Undelete(args) => args.only_looks(),
        Command::Backup(args) => matches!(args.action, BackupAction::List(_)),
        Command::Volume(args) => matches!(args.command, VolumeCommand::Status { .. }),
        Command::Send(args) => args.check,
        Command::Attach(args) => args.show,
        Command::Limit(args) => args.iops.is_none() && args.mibs.is_none(),
        Command::Quota(args) => args.size.is_none() && args.files.is_none() && !args.remove,
        // Without a setting, `tune` leaves the volume to a child process. `fsck` and `certify` use no mount.
        Command::Tune(_) | Command::Fsck(_) | Command::Certify(_) | Command::Mkfs(_) | Command::Resignature(_) => false,
        Command::Setup(_) | Command::CheckUpgrade => false,
        Command::Mount(_) | Command::Umount(_) | Command::Restart(_) | Command::ConfirmDead(_) | Command::Detach(_) => false,
        Command::Snapshot(_) | Command::Clone(_) | Command::Rollback(_) | Command::Split(_) | Command::Defrag(_) => false,
        Command::Grow(_) | Command::Trim(_) | Command::Freeze(_) | Command::Import(_) | Command::Export(_) | Command::Receive(_) => false,
        Command::ProtectJob(_) | Command::ProtectRepository(_) | Command::HaHook(_) | Command::GuestWatchdog { .. } => false,
        Command::Guard { .. } | Command::Supervise(_) | Command::RestartCheck { .. } | Command::OnEvict(_) => false,
        Command::LoopDevice(_) | Command::ChangeDevice { .. } | Command::Udev { .. } | Command::Man { .. } => false,
        Command::LogIn { .. } | Command::Completions { .. } | Command::Serve(_) | Command::Demo(_) | Command::DemoWriter(_) => false,
    };
    is_report || has_flag(matches, "dry_run")
}
