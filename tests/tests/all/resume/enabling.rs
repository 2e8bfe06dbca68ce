//! Turning the option on: automatically, later, and under running applications.

use super::kit::{Application, crash, expect_end, mount_again, output_of, parent_of, resuming, state, wait_for_decision};
use crate::on_evict::has_runner;
use crate::restart::kit::{Image, LIMIT, restart_with, script, two_hosts};
use crate::restart::options::add;
use crate::upgrade::previous_release;
use anyhow::ensure;
use luna_client::processes::open_files;
use luna_control::status::Settings;
use luna_format::cluster::FENCE_WATCHDOG;
use luna_tests::{Cluster, Result, connect_to, luna_bin, tool, wait_until};
use rustix::process::Signal;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

fn has_mirror(cluster: &Cluster) -> Result<bool> {
    let daemon = cluster.daemon_pid(0)?;
    let is_mirror = |link: PathBuf| link.read_link().is_ok_and(|file| file.to_string_lossy().contains("luna-mirror"));
    Ok(fs::read_to_string(format!("/proc/{daemon}/maps"))?.contains("luna-mirror")
        || open_files(parent_of(daemon)?.cast_unsigned()).any(is_mirror))
}

fn supervisor_program(cluster: &Cluster) -> Result<PathBuf> {
    Ok(fs::read_link(format!("/proc/{}/exe", parent_of(cluster.daemon_pid(0)?)?))?)
}

/// A starved host rightly refuses a restart.
fn turn_on(cluster: &Cluster) -> Result {
    let mut refusal = String::new();
    let restarted = wait_until("the restart", LIMIT, || {
        let output =
            cluster.luna(&["restart", &cluster.hosts[0].dir.to_string_lossy(), "-o", "resume"]).and_then(|output| output.ok("restart"));
        refusal = output.err().map_or_default(|error| error.to_string());
        !refusal.contains("keeps running")
    });
    ensure!(restarted.is_ok() && refusal.is_empty(), "{refusal}");
    wait_for_decision(cluster)
}

/// What was opened, locked and written before `enable` survives a crash after it.
fn earlier_files_survive(cluster: &Cluster, enable: impl FnOnce() -> Result) -> Result {
    let mut image = Image::create(cluster)?;
    let mut logger = Application::python(
        cluster,
        0,
        "import tempfile; os.chdir(tempfile.mkdtemp(dir='.')); log = open('log', 'ab', buffering=0); log.write(b'1')",
    )?;
    enable()?;
    logger.expect("later = open('later', 'wb', buffering=0); log.write(b'2')", 0)?;
    image.check_data()?;
    ensure!(crash(cluster)?.lost_files.is_empty());
    logger.expect("log.write(b'3'); later.write(b'4'); assert open('log').read() + open('later').read() == '1234'", 0)?;
    image.check(cluster)
}

#[test]
fn a_host_has_no_mirror_until_it_can_resume() -> Result {
    let cluster = Cluster::with("re-late", two_hosts())?;
    // Only the mount of a host with a watchdog stores this setting.
    let set_watchdog = luna_control::Command::Set { key: "fence".into(), value: FENCE_WATCHDOG };
    luna_control::ask::<Settings>(connect_to(&cluster.hosts[0].dir, LIMIT)?, &set_watchdog)?;
    mount_again(&cluster, "resume", &[])?;
    ensure!(!has_mirror(&cluster)?);
    earlier_files_survive(&cluster, || {
        cluster.luna(&["tune", &cluster.hosts[0].dir.to_string_lossy(), "fence=exact"])?.ok("tune")?;
        wait_until("the host is ready", LIMIT, || state(&cluster).is_ok_and(|state| state.obstacle.is_none()))
    })?;
    ensure!(has_mirror(&cluster)?);
    cluster.finish()
}

#[test]
fn an_added_on_evict_program_does_not_run_for_a_crash_that_is_survived() -> Result {
    let cluster = resuming("re-on-evict", two_hosts(), &[])?;
    let program = script(&cluster, "on-evict-program", "touch called")?;
    earlier_files_survive(&cluster, || {
        add(&cluster, &format!("on_evict={}", program.display())).and_then(|()| wait_for_decision(&cluster))
    })?;
    ensure!(has_runner(&program) && cluster.ask_status(0)?.on_evict == Some(true));
    cluster.umount(0)?;
    wait_until("the runner exits", LIMIT, || !has_runner(&program))?;
    ensure!(!cluster.dir.join("called").exists());
    cluster.mount(0)?;
    cluster.finish()
}

#[test]
fn auto_follows_the_kernel_silently_and_the_doctor_says_why() -> Result {
    let cluster = Cluster::with("re-auto", two_hosts())?;
    cluster.umount(0)?;
    let mount = cluster.mount_command(0, &cluster.hosts[0].name);
    let mut on_old_kernel = Command::new("setarch");
    on_old_kernel.arg("--uname-2.6").arg(mount.get_program()).args(mount.get_args()).args(["-o", "resume=auto"]);
    let messages = cluster.command(&mut on_old_kernel)?.ok("mount")?.err + &output_of(&cluster, "status");
    ensure!(!messages.contains("resum") && !has_mirror(&cluster)?, "{messages}");
    ensure!(output_of(&cluster, "doctor").contains("resume=auto leaves resuming off: Linux 2.6"));
    cluster.record_serving_pid(0)?;

    mount_again(&cluster, "resume=auto", &[])?;
    let is_fixed = luna_control::resume::has_resend_fixes(&tool("uname", &["-r"])?);
    ensure!(has_mirror(&cluster)? == is_fixed);
    let findings = output_of(&cluster, "doctor");
    ensure!(findings.contains("resume=auto is on") == is_fixed, "{findings}");
    let Some(previous) = previous_release() else { return cluster.finish() };
    auto_outlasts_a_downgrade(&cluster, &previous)?;
    cluster.finish()
}

fn auto_outlasts_a_downgrade(cluster: &Cluster, earlier: &Path) -> Result {
    for program in [earlier, &luna_bin()] {
        restart_with(cluster, program)?.ok("restart")?;
    }
    let is_fixed = luna_control::resume::has_resend_fixes(&tool("uname", &["-r"])?);
    ensure!(state(cluster)?.is_automatic && state(cluster)?.obstacle.is_none() == is_fixed);
    Ok(())
}

#[test]
fn a_restart_turns_it_on_and_replaces_the_supervisor() -> Result {
    let cluster = Cluster::with("re-enable", two_hosts())?;
    let upgrade = cluster.dir.join("upgrade");
    tool("cp", &[&luna_bin(), &upgrade])?;
    let replace_supervisor = |program: &PathBuf| {
        restart_with(&cluster, program)?.ok("restart")?;
        ensure!(supervisor_program(&cluster)? == program.canonicalize()?);
        cluster.record_serving_pid(0)
    };
    earlier_files_survive(&cluster, || turn_on(&cluster).and_then(|()| replace_supervisor(&upgrade)))?;
    replace_supervisor(&luna_bin())?;
    cluster.signal(0, Signal::KILL)?;
    expect_end(&cluster, "2 times within ten minutes")?;
    cluster.mount(0)?;
    cluster.finish()
}

/// Mounts with an earlier release, and upgrades. Returns the parent of the new supervisor.
fn supersede(cluster: &Cluster, earlier: &Path, options: &str) -> Result<u32> {
    let mount = cluster.mount_command(0, &cluster.hosts[0].name);
    cluster.command(Command::new(earlier).args(mount.get_args()).args(["-o", options]))?.ok("mount")?;
    earlier_files_survive(cluster, || turn_on(cluster))?;
    ensure!(supervisor_program(cluster)? == luna_bin().canonicalize()?);
    Ok(parent_of(parent_of(cluster.daemon_pid(0)?)?)?.cast_unsigned())
}

#[test]
fn a_mount_of_the_previous_release_gets_a_new_supervisor() -> Result {
    let Some(previous) = previous_release() else { return Ok(()) };
    let cluster = Cluster::with("re-upgrade", two_hosts())?;
    cluster.umount(0)?;
    let upgrade_in_place = |options: &str| {
        let parent = supersede(&cluster, &previous, options)?;
        ensure!(fs::read_link(format!("/proc/{parent}/exe"))? != previous.canonicalize()?, "the earlier supervisor is still running");
        Ok(())
    };
    upgrade_in_place("defaults")?;
    cluster.umount(0)?;

    upgrade_in_place("resume")?;
    cluster.signal(0, Signal::KILL)?;
    expect_end(&cluster, "2 times within ten minutes")?;
    cluster.mount(0)?;
    cluster.finish()
}
