//! Options that a restart adds to a running mount, and the port that a mount has without one.

use super::kit::{Image, LIMIT, expect_failure, log_of, restart, script, two_hosts};
use crate::on_evict::has_runner;
use crate::upgrade::previous_release;
use anyhow::{Context, ensure};
use luna_control::names::PORTS;
use luna_control::state::Link;
use luna_tests::{Cluster, Output, Result, Setup, wait_until};
use std::net::{SocketAddr, TcpListener};

fn try_adding(cluster: &Cluster, options: &str) -> Result<Output> {
    cluster.luna(&["restart", &cluster.hosts[0].dir.to_string_lossy(), "-o", options])
}

/// A starved host rightly refuses a restart.
fn add(cluster: &Cluster, options: &str) -> Result {
    let mut output = try_adding(cluster, options)?;
    let _ = wait_until("the restart", LIMIT, || {
        let was_refused = output.err.contains("not restarted and keeps running");
        !was_refused || try_adding(cluster, options).map(|again| output = again).is_err()
    });
    output.ok("restart").map(drop)
}

/// The address of the first host, as `observer` sees it.
fn address(cluster: &Cluster, observer: usize) -> Result<(SocketAddr, Link)> {
    let status = cluster.ask_status(observer)?;
    let member = status.members.iter().find(|member| member.name == cluster.hosts[0].name).context("no such member")?;
    Ok((member.addr.split(' ').next().unwrap_or_default().parse()?, member.link.clone()))
}

#[test]
fn an_added_program_outlasts_restarts_and_runs_only_for_a_loss() -> Result {
    let cluster = Cluster::with("rs-on-evict", two_hosts())?;
    let program = script(&cluster, "on-evict-program", "echo called")?;
    let option = format!("on_evict={}", program.display());
    expect_failure(&try_adding(&cluster, "on_evict=/missing")?, "no such program")?;
    if let Some(previous) = previous_release() {
        cluster.umount(0)?;
        cluster.mount_by(0, &previous)?;
    }
    let mut image = Image::create(&cluster)?;
    add(&cluster, &format!("discard,{option}"))?;
    let status = cluster.ask_status(0)?;
    ensure!((status.on_evict, status.discard) == (Some(true), Some(true)));
    expect_failure(&try_adding(&cluster, "on_evict=/bin/true")?, "already has on_evict")?;
    add(&cluster, &format!("nodiscard,{option}"))?;
    ensure!(cluster.ask_status(0)?.discard == Some(false));
    image.check(&cluster)?;
    drop(image);
    cluster.umount(0)?;
    wait_until("the runner exits", LIMIT, || !has_runner(&program))?;
    ensure!(!log_of(&cluster, 0).contains("\ncalled"), "the program ran for a restart or an unmount");

    cluster.mount(0)?;
    add(&cluster, &option)?;
    restart(&cluster, 0)?;
    cluster.record_serving_pid(0)?;
    let mut cluster = cluster;
    cluster.kill(0)?;
    wait_until("the program has run", LIMIT, || !has_runner(&program))?;
    ensure!(log_of(&cluster, 0).matches("\ncalled").count() == 1, "{}", log_of(&cluster, 0));
    cluster.mount(0)?;
    cluster.finish()
}

#[test]
fn the_other_hosts_follow_a_new_address() -> Result {
    let cluster = Cluster::with("rs-listen", two_hosts())?;
    let mut image = Image::create(&cluster)?;
    let epoch = cluster.ask_status(1)?.epoch;
    let taken = TcpListener::bind("127.0.0.1:0")?;
    expect_failure(&try_adding(&cluster, &format!("listen={}", taken.local_addr()?))?, "cannot listen")?;
    add(&cluster, "listen=127.76.85.9:0")?;
    let is_followed = || address(&cluster, 1).is_ok_and(|(address, link)| address.ip().to_string() == "127.76.85.9" && link == Link::Tcp);
    wait_until("the other host connects", LIMIT, is_followed)?;
    let first = address(&cluster, 1)?;
    restart(&cluster, 0)?;
    wait_until("the next daemon has that address too", LIMIT, || address(&cluster, 1).is_ok_and(|now| now == first))?;
    ensure!(cluster.ask_status(1)?.epoch == epoch, "the membership has changed");
    image.check(&cluster)?;
    drop(image);
    cluster.finish()
}

#[test]
fn a_mount_takes_a_default_port_but_not_that_of_its_crashed_daemon() -> Result {
    let mut cluster = Cluster::with("default-port", Setup { hosts: 1, listen: "", ..Setup::default() })?;
    let (first, _) = address(&cluster, 0)?;
    cluster.kill(0)?;
    cluster.mount(0)?;
    let (second, _) = address(&cluster, 0)?;
    ensure!(PORTS.contains(&first.port()) && PORTS.contains(&second.port()) && first.port() != second.port(), "{first}, then {second}");
    cluster.finish()
}
