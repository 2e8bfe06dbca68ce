//! `luna demo --web`: a cluster that keeps running, with something to see in each view of its dashboard.

use super::args::DemoArgs;
use super::simulated_vms::VMS;
use super::stop;
use super::world::{World, stop_server};
use crate::cmd::web::DEFAULT_ADDRESS;
use anyhow::{Context, Result, ensure};
use luna_client::daemon;
use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const LUN_BYTES: u64 = 4 << 30;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const EXIT_TIMEOUT: Duration = Duration::from_mins(1);

/// The `luna` commands that run until this is dropped.
#[derive(Default)]
struct Services(Vec<Child>);

impl Services {
    fn start(&mut self, args: &[&str], errors: Stdio) -> Result<()> {
        let child = Command::new(std::env::current_exe()?).args(args).stdin(Stdio::null()).stderr(errors).process_group(0).spawn()?;
        self.0.push(child);
        Ok(())
    }

    fn run_until_interrupted(mut self) -> Result<()> {
        while stop::check().is_ok() {
            ensure!(self.0.iter_mut().all(|child| matches!(child.try_wait(), Ok(None))), "a service of the demo has exited");
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

impl Drop for Services {
    fn drop(&mut self) {
        self.0.drain(..).for_each(stop_server);
    }
}

pub fn run(args: &DemoArgs) -> Result<()> {
    let mut world = World::new(args.dir.as_deref(), args.hosts, false)?;
    println!("Luna demo: starting {} simulated hosts in {}", args.hosts, world.dir.display());
    world.serve("lun", LUN_BYTES)?;
    world.luna(&["mkfs", &world.lun, "--label", "demo", "--slots", &(args.hosts + 1).to_string(), "--yes"])?;
    (0..world.hosts.len()).try_for_each(|host| stop::check().and_then(|()| world.mount(host)))?;
    println!("Killing {} and mounting it again, so that the events show a recovery.", world.hosts[2].name);
    fail_and_return(&world, 2)?;
    create_vms(&world)?;

    let victim = &world.hosts[1];
    let pid = daemon::daemon(&victim.dir).context("a daemon has exited")?.pid();
    println!("To watch a recovery, kill the daemon of {}: kill -9 {pid}. Ctrl-C stops the demo and removes everything.", victim.name);
    let dir = world.hosts[0].dir.display().to_string();
    let address = if TcpListener::bind(DEFAULT_ADDRESS).is_ok() { DEFAULT_ADDRESS } else { "127.0.0.1:0" };
    let mut services = Services::default();
    let log = File::create(world.local().join("protect.log"))?;
    for host in &world.hosts {
        services.start(&["protect", &host.dir.display().to_string(), "--serve"], log.try_clone()?.into())?;
    }
    let token_file = world.local().join("web-token").display().to_string();
    services.start(&["web", &dir, "--listen", address, "--token-file", &token_file, "--scan-pause", "5s"], Stdio::inherit())?;

    let is_over = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        for (vm, host) in VMS.iter().zip(world.hosts.iter().cycle()) {
            scope.spawn(move || {
                if let Err(error) = vm.run(&host.dir.join(vm.name).join("disk.raw"), is_over) {
                    println!("The VM {} on {} has stopped: {error}", vm.name, host.name);
                }
            });
        }
        let result = services.run_until_interrupted();
        is_over.store(true, Ordering::Relaxed);
        result
    })
}

/// Gives the timeline a real host failure.
fn fail_and_return(world: &World, number: usize) -> Result<()> {
    let host = &world.hosts[number];
    let daemon = daemon::daemon(&host.dir).context("a daemon has exited")?;
    daemon.kill();
    ensure!(daemon.wait(EXIT_TIMEOUT)?, "the daemon of {} did not exit", host.name);
    world.remove_mount(host);
    while daemon::status(&world.hosts[0].dir)?.lost.is_empty() {
        stop::check()?;
        std::thread::sleep(POLL_INTERVAL);
    }
    world.mount(number)
}

fn create_vms(world: &World) -> Result<()> {
    let root = &world.hosts[0].dir;
    let path = |below: &str| root.join(below).display().to_string();
    for vm in &VMS {
        stop::check()?;
        fs::create_dir(root.join(vm.name))?;
        vm.create_image(&root.join(vm.name).join("disk.raw")).with_context(|| format!("cannot create the image of {}", vm.name))?;
    }
    fs::create_dir(root.join("web-staging"))?;
    let backups = world.local().join("backups").display().to_string();
    fs::create_dir(&backups)?;
    world.luna(&["backup", "init", &backups])?;
    world.luna(&["snapshot", &path("web/disk.raw"), "--name", "before-upgrade"])?;
    world.luna(&["clone", &path("web/disk.raw@before-upgrade"), &path("web-staging/disk.raw")])?;
    world.luna(&["limit", &path("build/disk.raw"), "--iops", "500"])?;
    world.luna(&["protect", &path("web-staging"), "--exclude"])?;
    world.luna(&["protect", &path(""), "--snapshots", "hourly=4,daily=2", "--backup", &backups, "--now"]).map(drop)
}
