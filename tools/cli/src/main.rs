//! The `luna` binary: all commands for the administrator, and the entry points of the processes of a mount.
//!
//! Each command is one file in [`cmd`] with a function `run`; the other crates do the work. The binary can also be called as
//! `mkfs.luna`, `fsck.luna`, `mount.luna`, `mount.fuse.luna` and `umount.fuse.luna`, so `mkfs -t luna`, `fsck -t luna`, `mount -t luna`, lines in fstab and
//! `umount` work ([`helper`] translates their options). Called as `stop-vms`, it is a program for the mount option `on_evict`.
//!
//! Invariant: the exit status is 0 on success, 1 if the operation failed, 2 on wrong usage (fsck and the mount helper use the
//! codes of fsck(8) and mount(8); umount, certify, send, replica and `status --check` also have 3; freeze passes on that of its command). An error is one line on stderr: what failed, on what, and what to do.

#![allow(unreachable_pub, reason = "a binary exports nothing: pub is for its other modules")]

mod cli;
mod cmd;
mod demo;
mod help;
mod helper;
mod looking;
mod mount_options;
mod output;
mod values;
mod version;

// Cargo unifies the features of all packages in one build, so building the simulator together with this binary would enable them here too.
const _: () = assert!(
    cfg!(debug_assertions) || !luna_journal::HAS_FAULT_INJECTION,
    "a release binary must not contain fault injection: build it without the simulator, with 'cargo build --release -p luna'"
);

#[global_allocator]
static ALLOCATOR: AlignedPayloads<LazyZeroing<mimalloc::MiMalloc>> = AlignedPayloads(LazyZeroing(mimalloc::MiMalloc));

use clap::{CommandFactory, FromArgMatches};
use cli::{Cli, Command};
use cmd::replication::exit::exit_status;
use luna_health::replication::reader;
use luna_supervisor::{abort, guard, on_evict, restart};
use luna_sys::heap::LazyZeroing;
use luna_sys::request_buffers::AlignedPayloads;
use output::finish;
use std::{ffi::OsString, io::Write, path::Path, process::ExitCode};

fn main() -> ExitCode {
    abort::on_panic();
    // A worker is started through /proc/self/exe. Administrators recognize Luna's commands by their name.
    if rustix::thread::name().is_ok_and(|name| name.as_c_str() == c"exe") {
        let _ = rustix::thread::set_name(c"luna");
    }
    luna_client::progress::set_observer(output::terminal::Terminal::default());
    let args: Vec<OsString> = std::env::args_os().collect();
    let called = args.first().map(Path::new).and_then(Path::file_name).map(|n| n.to_string_lossy().into_owned());
    ExitCode::from(match called.as_deref() {
        Some("mount.luna" | "mount.fuse.luna") => helper::mount(&args),
        Some("umount.fuse.luna") => helper::umount(&args),
        Some("fsck.luna") => helper::fsck(&args),
        Some("mkfs.luna") => helper::mkfs(&args),
        Some("stop-vms") => cmd::stop_vms::main(&args),
        _ if helper::is_remount_by_fuse(&args) => helper::mount(&args),
        _ => luna(&args),
    })
}

fn parse(args: &[OsString]) -> Result<(Cli, clap::ArgMatches), clap::Error> {
    let matches = help::with_groups(Cli::command()).try_get_matches_from(args)?;
    Ok((Cli::from_arg_matches(&matches)?, matches))
}

/// Parses a `luna mount` command line and its mount options, without running it.
fn check_mount_command(args: &[OsString]) -> anyhow::Result<std::path::PathBuf> {
    match parse(args).map(|(cli, _)| cli.command) {
        Ok(Command::Mount(mount)) => mount.settings().map(|_| mount.dir),
        Ok(_) => anyhow::bail!("this is not a mount command"),
        Err(error) => anyhow::bail!("{}", error.to_string().lines().next().unwrap_or_default().trim_start_matches("error: ")),
    }
}

/// Names the right command for an invalid command line whose intention is evident.
fn suggest_other_command(args: &[OsString]) {
    use luna_client::progress::notice;
    match args.get(1).and_then(|command| command.to_str()) {
        Some("restore") => {
            notice(cmd::replication::replica::BACKUP_ADVICE);
            notice("to fail over to a replica, or to list, test or prune replicas, see 'luna replica --help'");
        }
        Some("send") if args.iter().any(|arg| arg.as_encoded_bytes().starts_with(b"--every")) => {
            notice("to send recovery points regularly, use 'luna protect DIR --replicate HOST:PARENT --every TIME'");
        }
        _ => {}
    }
}

/// Parses and runs a `luna` command line. Returns the exit code.
fn luna(args: &[OsString]) -> u8 {
    if let Some(text) = help::topics::text(args.get(1..).unwrap_or_default()) {
        // Like the rest of the help, this may be piped into a reader that stops early.
        let _ = std::io::stdout().write_all(text.as_bytes());
        return 0;
    }
    let (cli, matches) = match parse(args) {
        Ok(parsed) => parsed,
        Err(e) => {
            // The message quotes the wrong argument, which may be any file name that the shell has matched.
            let printable: Vec<OsString> = args.iter().map(|arg| luna_client::escape::escaped(arg).into()).collect();
            let _ = parse(&printable).err().as_ref().unwrap_or(&e).print();
            if e.use_stderr() {
                suggest_other_command(args);
            }
            let fsck = args.get(1).is_some_and(|a| a == "fsck");
            let is_plugin = args.get(1).is_some_and(|a| a == "status") && args.iter().any(|a| a == "--check");
            return match e.exit_code() {
                0 => 0,
                _ if is_plugin => cmd::status::check::UNKNOWN,
                _ if fsck => cmd::fsck::USAGE,
                _ => 2,
            };
        }
    };
    looking::guard(&cli.command, &matches, args.get(2..).unwrap_or_default());
    match cli.command {
        Command::Status(a) if a.check => cmd::status::check::run(a.target.as_deref()),
        Command::Fsck(a) => cmd::fsck::run(&a),
        Command::Certify(a) => cmd::certify::run(&a).unwrap_or_else(|e| finish(Err(e))),
        Command::Umount(a) => cmd::umount::run(&a).unwrap_or_else(|e| finish(Err(e))),
        Command::Freeze(a) => cmd::freeze::run(&a).unwrap_or_else(|e| finish(Err(e))),
        Command::Send(a) => exit_status(cmd::replication::send::run(&a)),
        Command::Replica(a) => exit_status(cmd::replication::replica::run(&a)),
        other => finish(run(other)),
    }
}

/// Runs the commands with exit codes 0, 1 and 2: all but fsck, umount, certify, freeze, send and replica.
fn run(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Mkfs(a) => cmd::mkfs::run(&a),
        Command::Setup(a) => cmd::setup::run(&a),
        Command::Mount(a) => cmd::mount::run(a),
        Command::ConfirmDead(a) => cmd::confirm_dead::run(&a),
        Command::Fsck(_) | Command::Umount(_) | Command::Certify(_) | Command::Freeze(_) | Command::Send(_) | Command::Replica(_) => {
            unreachable!("the caller runs these, which have their own exit codes")
        }
        Command::Status(a) => cmd::status::run(&a),
        Command::Disks(a) => cmd::disks::run(&a),
        Command::Top(a) => cmd::top::run(&a),
        Command::Events(a) => cmd::events::run(&a),
        Command::Import(a) => cmd::import::run(&a),
        Command::Notify(a) => cmd::notify::run(&a),
        Command::Doctor(a) => cmd::doctor::run(&a),
        Command::Dump(a) => cmd::dump::run(&a),
        Command::Snapshot(a) => cmd::snapshot::run(&a),
        Command::Clone(a) => cmd::clone::run(&a),
        Command::Rollback(a) => cmd::rollback::run(&a),
        Command::Split(a) => cmd::split::run(&a),
        Command::Defrag(a) => cmd::defrag::run(&a),
        Command::Diff(a) => cmd::diff::run(&a),
        Command::Receive(a) => cmd::replication::receive::run(&a),
        Command::Protect(a) => cmd::protect::run(&a),
        Command::ProtectJob(a) => cmd::protect::run_job(&a),
        Command::ProtectRepository(a) => cmd::protect::run_upkeep(&a),
        Command::Ha(a) => cmd::ha::run(&a),
        Command::HaHook(a) => cmd::ha::run_hook(&a),
        Command::Vm(a) => cmd::vm::run(&a),
        Command::Backup(a) => cmd::backup::run(&a),
        Command::Export(a) => cmd::export::run(&a),
        Command::Du(a) => cmd::du::run(&a),
        Command::Limit(a) => cmd::limit::run(&a),
        Command::Quota(a) => cmd::quota::run(&a),
        Command::Attach(a) => cmd::attach::run(&a),
        Command::Detach(a) => cmd::detach::run(&a),
        Command::Grow(a) => cmd::grow::run(&a),
        Command::Undelete(a) => cmd::undelete::run(&a),
        Command::Trim(a) => cmd::trim::run(&a),
        Command::Volume(a) => cmd::volume::run(&a),
        Command::Resignature(a) => cmd::resignature::run(&a),
        Command::Tune(a) => cmd::tune::run(&a),
        Command::Udev { device } => cmd::udev::run(&device),
        Command::Serve(a) => cmd::serve::run(&a),
        Command::Demo(a) => demo::run(&a),
        Command::Guard { daemon, lun } => guard::run(daemon, &lun),
        Command::GuestWatchdog { order } => luna_guests::watchdog::run(&order, std::io::stdin(), std::io::stdout()),
        Command::Restart(a) => cmd::restart::run(&a),
        Command::Supervise(a) => restart::supervisor::run(&a),
        Command::RestartCheck { requirements } => restart::check::answer(&requirements, check_mount_command),
        Command::OnEvict(a) => on_evict::run(&a),
        Command::ChangeDevice { change } => {
            cmd::attach::change_device(&change);
            Ok(())
        }
        Command::LoopDevice(a) => {
            cmd::attach::make_loop_device(&a);
            Ok(())
        }
        Command::LogIn { dir } => cmd::log_in::run(&dir),
        Command::ServeMetrics { dir } => cmd::serve_metrics::run(&dir),
        Command::FindFragmented { dir } => luna_health::doctor::fragmentation::search(&dir, std::io::stdout()),
        Command::ReadReplication { dir, device } => reader::run(&dir, &device, reader::Coverage::Policies, std::io::stdout()),
        Command::Web(a) => cmd::web::run(&a),
        Command::WebProbe { order } => luna_web::collect::probe::run(&order, std::io::stdout()),
        Command::CheckUpgrade => cmd::check_upgrade::run(),
        Command::Man { dir } => cmd::man::run(&dir),
        Command::Completions { shell } => {
            cmd::completions::run(shell);
            Ok(())
        }
        Command::DemoWriter(a) => demo::writer::run(&a),
    }
}

#[cfg(test)]
mod interface_tests;

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[test]
    fn the_command_line_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn documented_command_lines_parse() {
        for line in [
            "luna mkfs /dev/x --label vms --slots 4 --force --yes",
            "luna mount nbd://h:1/e /mnt --name a --listen 127.0.0.1:0 -o ro,discard --foreground --log /x",
            "luna certify /dev/x --hosts 3 --time 2m --report r.json --json --force --yes --step-cmd /bin/x",
            "luna umount /mnt",
            "luna umount -f /mnt",
            "luna umount -fl /mnt",
            "luna unmount /mnt",
            "luna fsck /dev/x -n --json",
            "luna fsck /dev/x -p",
            "luna fsck -y /dev/x",
            "luna status /mnt --json",
            "luna status",
            "luna disks /mnt --all --wait",
            "luna list",
            "luna top /mnt -d 500ms",
            "luna top -d 2",
            "luna certify /dev/x --hosts 2 --time 1h30m",
            "luna status /mnt --metrics",
            "luna status /mnt --forget kvm2",
            "luna events /dev/x -n 20 --json",
            "luna dump /dev/x superblock",
            "luna dump /dev/x group 3",
            "luna serve f --listen 127.0.0.1:0 --export x",
            "luna serve f --socket /s",
            "luna demo --dir /d --hosts 4 --keep",
            "luna limit /mnt/disk.raw --iops 500 --mibs none --json",
            "luna quota /mnt/alice --size 500G --files none --json",
            "luna quota /mnt/alice --remove",
            "luna confirm-dead /mnt 3 --yes --incarnation 7",
            "luna attach /mnt/disk.raw",
            "luna attach --direct /mnt/disk.raw",
            "luna attach --show /mnt/disk.raw",
            "luna detach /mnt/disk.raw",
            "luna snapshot /mnt/data.raw /mnt/log.raw --name before --dir /mnt/s",
            "luna split /mnt/disk.raw",
            "luna diff /mnt/disk.raw@before /mnt/disk.raw --json",
            "luna du /mnt/disk.raw /mnt/disk.raw@before --json",
            "luna import web.ova /mnt/ --only web-disk1.vmdk --format vmdk --allow /templates --force",
            "luna clone /mnt/template.raw /mnt/web1.raw /mnt/web2.raw",
            "luna rollback /mnt/disk.raw before",
            "luna confirm-dead /mnt 2 --yes --accept-data-loss",
            "luna tune /mnt lease=30s failover=default label=vms",
            "luna tune lease=30s --wait",
            "luna tune",
            "luna grow /mnt",
            "luna volume status /mnt",
            "luna volume status",
            "luna volume add /mnt /dev/y",
            "luna volume remove /mnt 1 --dry-run",
            "luna volume replace /mnt 1 /dev/z",
            "luna doctor /mnt --json",
            "luna doctor",
        ] {
            assert!(Cli::try_parse_from(line.split(' ')).is_ok(), "{line}");
        }
        for line in [
            "luna",
            "luna mkfs",
            "luna certify /x --hosts 0",
            "luna certify /x --time 0",
            "luna mkfs /x --slots 65",
            "luna mount /x",
            "luna fsck /x -n -y",
            "luna serve f",
            "luna serve f --socket /s --listen 1:1",
            "luna demo --hosts 2",
            "luna limit /mnt/disk.raw --iops -1",
            "luna status --forget",
            "luna quota /mnt/alice --remove --size 1G",
            "luna dump /x",
        ] {
            let e = Cli::try_parse_from(line.split(' ')).expect_err(line);
            assert_eq!(e.exit_code(), 2, "{line}");
        }
    }
}
