//! `luna backup mount`.

use super::args::MountArgs;
use crate::output::print_json;
use anyhow::{Context, Result, bail, ensure};
use luna_backup::catalog::Catalog;
use luna_backup::repository::Repository;
use luna_backup::restore::Wanted;
use luna_backup::restore::choice::Choice;
use luna_backup::restore::destination::Destination;
use luna_backup::selector::Selector;
use luna_backup::view::ViewOptions;
use luna_client::escape::escaped;
use luna_client::limited::own_command;
use luna_client::local_time::{from_unix_ms, warn_if_in_future};
use luna_client::{paste, progress};
use std::fs::File;
use std::io::{Write, stderr, stdout};
use std::path::Path;
use std::process::Stdio;

pub(super) fn run(args: &MountArgs) -> Result<()> {
    if !args.foreground && !args.detached && !args.dry_run {
        return run_in_background(args);
    }
    warn_if_in_future(args.at.as_deref());
    let catalog = Catalog::read(Repository::at(&args.repository)?)?;
    let selector = Selector { catalog: &catalog, vm: Some(&args.vm), volume: args.volume.as_deref(), guests: &[] };
    let destination = Destination::at(&args.dir)?;
    let wanted = Wanted::find(&selector, &destination, args.at.as_deref(), false)?;
    wanted.failures.into_iter().try_for_each(|(vm, error)| Err(error.context(format!("cannot mount a backup of {vm}"))))?;
    let [choice] = &wanted.choices[..] else { bail!("{} has {} VMs; specify one of them", escaped(&args.vm), wanted.choices.len()) };
    let options = ViewOptions { allows_others: args.allow_other, accepts_damage: args.ignore_checksums };
    if args.dry_run {
        luna_backup::view::plan(choice, &destination.path, options)?.preview().steps.iter().for_each(progress::notice);
        print(choice, &destination.path, args);
        return Ok(());
    }
    luna_backup::view::serve(choice, &destination.path, options, || {
        print(choice, &destination.path, args);
        if args.detached {
            detach().unwrap_or_else(|error| progress::warn(format!("cannot continue in the background: {error}")));
        }
    })
}

fn print(Choice { set, backup }: &Choice, mount_point: &Path, args: &MountArgs) {
    backup.missing.iter().for_each(|missing| progress::warn(format!("the backup is incomplete: {missing}")));
    let files: Vec<String> = backup.files.iter().map(|file| mount_point.join(&file.path).display().to_string()).collect();
    if args.json {
        return print_json(&serde_json::json!({ "vm": set.source, "backup": backup.name, "time_ms": backup.time_ms, "files": files }));
    }
    let taken = from_unix_ms(backup.time_ms).unwrap_or_default();
    let verb = if args.dry_run { "would mount" } else { "mounted" };
    println!("{}: {verb} the backup {}, taken at {taken}", escaped(&set.source), escaped(&backup.name));
    files.iter().for_each(|file| println!("  {}", escaped(file)));
    if !args.dry_run {
        println!("When you have finished, run: umount {}", paste::path(mount_point));
    }
}

fn detach() -> std::io::Result<()> {
    stdout().flush()?;
    rustix::process::setsid()?;
    let null = File::options().write(true).open("/dev/null")?;
    luna_lun::syscall::redirect(stderr(), &null)?;
    luna_lun::syscall::redirect(stdout(), &null)
}

/// The background process prints to its standard output only if it has succeeded.
fn run_in_background(args: &MountArgs) -> Result<()> {
    let mut command = own_command("backup");
    command.args(["mount", "--detached"]).args(args.json.then_some("--json")).args(args.at.as_ref().map(|at| format!("--at={at}")));
    command.args(args.allow_other.then_some("--allow-other")).args(args.ignore_checksums.then_some("--ignore-checksums"));
    if let Some(volume) = &args.volume {
        command.arg("--volume").arg(volume);
    }
    command.arg("--").args([&args.repository, &args.vm, &args.dir]).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut child = command.spawn().context("cannot start a background process")?;
    let printed_bytes = std::io::copy(&mut child.stdout.take().context("the background process has no output")?, &mut stdout())?;
    ensure!(printed_bytes > 0, "nothing was mounted on {}", escaped(&args.dir));
    Ok(())
}
