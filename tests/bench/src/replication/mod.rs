//! `luna-bench replication`: what incremental backups and replication to a second volume cost, beside their goals.
//!
//! The parts use only the command line of Luna, and each gets new volumes (`sites`).
//!
//! Invariants: the LUNs fit into the medium even when they are full. A part that fails is reported, and the others still run. A missed goal
//! does not change the exit status, but a failed part or a replica that differs from its source does.

mod ages;
mod aging;
mod bytes;
mod first_copy;
mod guest;
mod guest_speed;
mod images;
mod lag;
mod plan;
mod sender;
mod sites;
mod table;

use anyhow::{Context, ensure};

pub use first_copy::throttle;
use plan::Part;
pub use plan::Plan;

use crate::product;

/// Runs the selected parts. The long one comes last, so that a signal that ends it early loses no other.
pub fn run(plan: &Plan) -> anyhow::Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "cannot mount volumes; run this command as root");
    let has_lag = plan.selects(Part::Lag) || plan.selects(Part::Aging);
    if has_lag {
        lag::check(plan)?;
    }
    let luna = plan.luna.clone().or_else(product::default_binary);
    let luna = luna.context("no `luna` binary in the directory of this program; use --luna FILE")?;
    let luna = luna.canonicalize().with_context(|| format!("cannot find {}", luna.display()))?;
    let version = luna_tests::tool(&luna.display().to_string(), &["--version"])?;
    luna_tests::select_luna_bin(luna)?;
    plan.catch_signals()?;
    println!(
        "{}, {} cores, LUNs of {} ms over NBD, mount options: {}",
        version.lines().next().unwrap_or_default(),
        crate::world::cores(),
        sites::LATENCY_MS,
        plan.options.as_deref().unwrap_or("none")
    );

    let mut failed = Vec::new();
    let mut run_part = |name: &'static str, is_selected: bool, part: fn(&Plan) -> anyhow::Result<()>| {
        if is_selected && let Err(error) = plan.ensure_not_interrupted().and_then(|()| part(plan)) {
            println!("\n{name} is incomplete: {error:#}");
            failed.push(name);
        }
    };
    run_part("bytes", plan.selects(Part::Bytes), bytes::run);
    run_part("first-copy", plan.selects(Part::FirstCopy), first_copy::run);
    run_part("guest", plan.selects(Part::Guest), guest_speed::run);
    run_part("lag", has_lag, |plan| {
        let outcome = lag::run(plan)?;
        if plan.selects(Part::Aging) { aging::run(plan, outcome) } else { Ok(()) }
    });
    ensure!(failed.is_empty(), "these parts are incomplete: {}", failed.join(", "));
    Ok(())
}
