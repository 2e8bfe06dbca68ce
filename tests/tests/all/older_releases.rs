//! Volumes reach the current feature level without the administrator, and releases before the previous one are refused with advice.

use crate::restart::kit::{Image, ROLLED_BACK, expect_failure, restart, restart_with, script, successor, two_hosts};
use crate::upgrade::previous_release;
use anyhow::ensure;
use luna_control::names::socket_path;
use luna_control::reply;
use luna_format::cluster::FEATURE_LEVEL;
use luna_node::commands::control::Control;
use luna_tests::{Cluster, Result, luna_bin, tool, wait_until};
use rustix::fs::{major, minor};
use std::{fs, os::unix::fs::MetadataExt, path::Path, sync::Arc, time::Duration};

const ADVICE: &str = "install 0.7.0 and run its 'luna restart' first";

fn level(cluster: &Cluster, host: usize) -> Result<u64> {
    Ok(cluster.ask_status(host)?.setting("level"))
}

/// The previous release has mounted a volume of level 1 on the first host.
fn at_level_1(name: &str, previous: &Path) -> Result<Cluster> {
    let mut cluster = Cluster::without_volume(name, two_hosts())?;
    tool(&previous.to_string_lossy(), &["mkfs", &cluster.lun(), "--slots", "4", "--compatible", "--yes"])?;
    cluster.add_host()?;
    cluster.add_host()?;
    cluster.mount_by(0, previous)?;
    ensure!(level(&cluster, 0)? == 1);
    Ok(cluster)
}

#[test]
fn a_mount_raises_the_level_beside_the_previous_release() -> Result {
    let Some(previous) = previous_release() else { return Ok(()) };
    let cluster = at_level_1("level-mount", &previous)?;
    fs::write(cluster.path(0, "vm.raw"), [1; 1 << 16])?;
    cluster.mount(1)?;
    cluster.luna(&["snapshot", &cluster.path(1, "vm.raw").to_string_lossy(), "--name", "first"])?.ok("luna snapshot")?;
    fs::write(cluster.path(0, "vm.raw"), [2; 1 << 16])?;
    ensure!(fs::read(cluster.path(0, "vm.raw@first"))? == [1; 1 << 16]);
    let is_raised = || level(&cluster, 0).is_ok_and(|level| level == u64::from(FEATURE_LEVEL));
    wait_until("the previous release follows", Duration::from_mins(1), is_raised)?;
    cluster.finish()
}

#[test]
fn a_restart_raises_the_level_first() -> Result {
    let Some(previous) = previous_release() else { return Ok(()) };
    let cluster = at_level_1("level-restart", &previous)?;
    let dir = cluster.hosts[0].dir.to_string_lossy();
    cluster.luna(&["tune", &dir, "level=7"])?.ok("luna tune")?;
    let by_previous = cluster.command(std::process::Command::new(&previous).args(["restart", &dir, "--program"]).arg(luna_bin()))?;
    expect_failure(&by_previous, "use the 'luna restart' of the new version")?;
    cluster.luna(&["restart", &dir])?.ok("luna restart")?;
    ensure!(level(&cluster, 0)? == u64::from(FEATURE_LEVEL) && cluster.ask_status(0)?.version == env!("CARGO_PKG_VERSION"));
    cluster.finish()
}

#[test]
fn a_restart_from_an_older_daemon_or_supervisor_is_refused() -> Result {
    let cluster = Cluster::with("older-daemon", two_hosts())?;
    let mut image = Image::create(&cluster)?;
    // The first daemons that could be restarted did not send their command line.
    let without_field = script(&cluster, "older", r#"exec "$luna" "$1" "$(printf %s "$2" | sed 's/"command_line"/"other"/')""#)?;
    expect_failure(&restart_with(&cluster, &without_field)?, ADVICE)?;
    let older_supervisor = script(&cluster, "older", r#"LUNA_SUPERVISOR_PROTOCOL=2 exec "$luna" "$@""#)?;
    let refusal = restart_with(&cluster, &older_supervisor)?;
    expect_failure(&refusal, "the supervisor of this mount is too old")?;
    expect_failure(&refusal, "keeps running")?;
    // The first supervisors did not set the variable, so only the new daemon can notice them.
    let refusal = restart_with(&cluster, &successor(&cluster, r#"unset LUNA_SUPERVISOR_PROTOCOL; exec "$luna" "$@""#)?)?;
    expect_failure(&refusal, "the supervisor of this mount is too old")?;
    expect_failure(&refusal, ROLLED_BACK)?;

    // A stand-in that reports an older version takes the place of this mount's socket.
    let number = fs::metadata(&cluster.hosts[0].dir)?.dev();
    let device = format!("{}:{}", major(number), minor(number));
    let socket = socket_path(&device);
    let saved = socket.with_extension("saved");
    let mut status = cluster.ask_status(0)?.json;
    status["version"] = "0.6.0".into();
    fs::rename(&socket, &saved)?;
    let older_daemon = Control::start(&device, Arc::new(move |_, _| reply::success(&status)))?;
    let refusal = cluster.luna(&["restart", &cluster.hosts[0].dir.to_string_lossy()]);
    drop(older_daemon);
    fs::rename(&saved, &socket)?;
    expect_failure(&refusal?, ADVICE)?;

    restart(&cluster, 0)?;
    image.check(&cluster)?;
    drop(image);
    cluster.finish()
}
