//! `luna demo`: runs a cluster on a single host, with real processes.
//!
//! One LUN (a sparse file served by `luna serve`), three hosts (three times `luna mount`) and twelve disk images. A VM
//! migrates from host to host while the other images are in use. It runs from an attached image where the kernel allows that ([`attach`]).
//! It survives a restart of its daemon, and then, running from the image file, a crash.
//! At the end, it is replicated to a second site with its own LUN, and starts there after the loss of the first site.
//! This file runs the steps in [`steps::STEPS`] and prints their times. [`world::World`] cleans up.
//!
//! Invariant: each step verifies what its title says, and the demo fails if one step fails.

pub mod args;
mod attach;
mod counter;
mod dashboard;
mod initramfs;
mod machine;
mod progress;
mod qmp;
mod simulated_vms;
mod steps;
mod stop;
mod traffic;
mod vm;
mod watch;
mod world;
pub mod writer;

use anyhow::{Context, Result};
use args::DemoArgs;
use std::time::Instant;
use steps::{DemoState, STEPS};

/// `luna demo`.
pub fn run(args: &DemoArgs) -> Result<()> {
    stop::install()?;
    if args.web {
        return dashboard::run(args);
    }
    let begin = Instant::now();
    let mut state = DemoState::new(args)?;
    let watch = watch::StepWatchdog::start(state.world.all_hosts().map(|h| h.dir.clone()).collect());
    println!("Luna demo: {} simulated hosts in {}", args.hosts, state.world.dir.display());
    if let machine::MachineKind::Process { why, .. } = &state.kind {
        println!("Cannot run a VM ({why}); using a plain writer process instead.");
    }
    for (n, step) in STEPS.iter().enumerate() {
        stop::check()?;
        let start = Instant::now();
        watch.step();
        let report = (step.run)(&mut state).with_context(|| format!("step {} of {}, {}", n + 1, STEPS.len(), step.title))?;
        println!("{:>2}/{}  {:<62}{:>8.2} s", n + 1, STEPS.len(), step.title, start.elapsed().as_secs_f64());
        for line in report.lines() {
            println!("       {line}");
        }
    }
    if args.keep {
        if !args.plain {
            watch.step();
            println!("Starting the first site again; its first mount waits for the leases of the failed hosts.");
            state.world.restart_first_site().context("cannot start the first site again")?;
        }
        println!("Both sites are still running. To stop them, run: {}", state.world.stop_commands());
        state.world.keep_running();
    }
    drop(state);
    println!("All steps passed in {:.1} s.", begin.elapsed().as_secs_f64());
    Ok(())
}
