//! The libvirt hook and the Proxmox VE plugin decide by a few of Luna's messages. They may be older or newer than the binary, so these
//! sentences must never change.

use anyhow::ensure;
use luna_control::names::socket_path;
use luna_control::{Command, reply};
use luna_node::commands::control::Control;
use luna_tests::{Cluster, Result, Setup, copied_machine::tree};
use rustix::fs::{major, minor};
use std::{fs, os::unix::fs::MetadataExt, sync::Arc};

const HOOK: &str = "libvirt/hook";
const COMMAND: &str = "proxmox/lib/PVE/Storage/Custom/Luna/Command.pm";
const DEVICES: &str = "proxmox/lib/PVE/Storage/Custom/Luna/Devices.pm";

/// The integration must contain `pattern`, and the command must fail with a message that matches it. Only `.*` is special.
fn check(cluster: &Cluster, integration: &str, pattern: &str, words: &[&str]) -> Result {
    ensure!(fs::read_to_string(tree().join("integrations").join(integration))?.contains(pattern), "{integration} lacks '{pattern}'");
    let out = cluster.luna(words)?;
    let matches = |line: &str| pattern.split(".*").try_fold(line, |rest, part| Some(rest.split_once(part)?.1)).is_some();
    ensure!(out.code != 0 && out.err.lines().any(matches), "{integration} expects '{pattern}' from {words:?}: {out:?}");
    Ok(())
}

#[test]
fn the_sentences_that_integrations_match_are_unchanged() -> Result {
    let cluster = Cluster::with("sentences", Setup { hosts: 1, ..Setup::default() })?;
    let image = cluster.path(0, "web.raw").display().to_string();
    let local = cluster.dir.join("local.raw").display().to_string();
    fs::write(&local, [0; 4096])?;
    check(&cluster, COMMAND, "unrecognized subcommand", &["later-command"])?;
    check(&cluster, COMMAND, "unexpected argument", &["attach", "--later-option", &image])?;
    check(&cluster, DEVICES, "cannot find .*No such file or directory", &["attach", "--show", &image])?;
    check(&cluster, DEVICES, "is not on a Luna mount", &["attach", "--show", &local])?;

    // A stand-in for the daemon of an earlier release takes the place of this mount's socket.
    fs::write(&image, [0; 4096])?;
    let number = fs::metadata(&image)?.dev();
    let device = format!("{}:{}", major(number), minor(number));
    let socket = socket_path(&device);
    let saved = socket.with_extension("saved");
    let status = reply::success(cluster.ask_status(0)?.json);
    fs::rename(&socket, &saved)?;
    let earlier_daemon = Control::start(
        &device,
        Arc::new(move |line, _| match line.parse() {
            Ok(Command::Status) => status.clone(),
            _ => reply::failure(format!("unknown command '{line}'; the commands are status")),
        }),
    )?;
    let attach = ["attach", "--lock", "exclusive", &image];
    let hook = check(&cluster, HOOK, "is served by an earlier version of luna", &attach);
    let plugin = check(&cluster, COMMAND, "is served by an earlier version", &attach);
    drop(earlier_daemon);
    fs::rename(&saved, &socket)?;
    hook.and(plugin)?;
    cluster.finish()
}
