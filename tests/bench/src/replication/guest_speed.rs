//! The speed of a guest's random writes while its image is replicated, relative to an image without snapshots.
//!
//! Invariant: the phases alternate, and each starts on volumes at rest, so the phase without replication pays for none of its work.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;
use luna_tests::aging::wait_for_rest;

use super::guest::{Guests, Tally};
use super::images;
use super::plan::Plan;
use super::sender::{PIPE, Service, Set};
use super::sites::Sites;
use super::table::{self, median, mib, row};
use crate::fio::SPAN_BYTES;

const REPLICATED: &str = "replicated.raw";
const SENDER_HOSTS: [&str; 2] = ["the VM's host", "another host"];
/// Size of a LUN in images. The target keeps a recovery point for each minute, and each can differ in every block.
const LUN_IMAGES: u64 = 16;

struct Phase {
    tally: Tally,
    iops: f64,
}

struct Round {
    plain: Phase,
    /// One phase for each of [`SENDER_HOSTS`].
    replicated: Vec<Phase>,
}

pub(super) fn run(plan: &Plan) -> anyhow::Result<()> {
    let image_bytes = plan.copy_bytes().min(SPAN_BYTES);
    let mut sites = Sites::start(plan, LUN_IMAGES * image_bytes)?;
    let second = sites.mount_second_host(plan)?;
    let plain = sites.source.dir().join("plain.raw");
    let replicated = sites.source.dir().join(REPLICATED);
    images::write(&plain, image_bytes)?;
    images::write(&replicated, image_bytes)?;
    let sets = [sites.source.dir(), &second].map(|host| Set::new(host, sites.target.dir(), "replica", vec![host.join(REPLICATED)]));
    sets[0].send(PIPE)?;

    table::header(&format!("A guest's random 4 KiB writes to {} at queue depth 1, sent every {} s", mib(image_bytes), plan.interval));
    for iops in [Some(plan.iops), None] {
        let round = |_| {
            let plain = phase(plan, &sites, &plain, iops, None)?;
            let replicated = sets.iter().map(|set| phase(plan, &sites, &replicated, iops, Some(set))).collect::<anyhow::Result<_>>()?;
            Ok(Round { plain, replicated })
        };
        report(&(0..plan.rounds).map(round).collect::<anyhow::Result<Vec<_>>>()?, iops);
    }
    Ok(())
}

/// Lets a guest write to `image`, while a service replicates `set` if there is one.
fn phase(plan: &Plan, sites: &Sites, image: &Path, iops: Option<u32>, set: Option<&Set>) -> anyhow::Result<Phase> {
    sites.both().iter().try_for_each(|site| wait_for_rest(site.dir()))?;
    let mut service = set.map(|set| Service::start(plan, set, None)).transpose()?;
    service.iter_mut().try_for_each(|service| service.wait_for_first_round(plan))?;
    // Half an interval later, the phase contains a whole number of rounds and none at its edges.
    plan.sleep(Duration::from_secs(plan.interval) / 2)?;
    let guest = Guests::random(&[image.to_owned()], iops)?;
    let start = Instant::now();
    plan.sleep(Duration::from_secs(plan.phase_intervals * plan.interval))?;
    let tally = guest.tally();
    let iops = tally.writes as f64 / start.elapsed().as_secs_f64();
    ensure!(tally.errors == 0, "{} writes of the guest failed", tally.errors);
    if let Some(service) = &mut service {
        service.ensure_running()?;
        let log = service.log();
        ensure!(log.errors.is_empty(), "luna send failed: {}", log.errors.join("; "));
        ensure!(log.rounds > 1, "no recovery point arrived while the guest wrote; raise --phase-intervals");
    }
    Ok(Phase { tally, iops })
}

fn report(rounds: &[Round], iops: Option<u32>) {
    let pace = iops.map_or_else(|| "flat out".to_owned(), |iops| format!("at {iops} IOPS"));
    let basis = if iops.is_some() { "mean latency" } else { "IOPS" };
    let speed = |phase: &Phase| if iops.is_some() { 1.0 / phase.tally.mean_ms() } else { phase.iops };
    row(&format!("{pace}, without replication"), describe(rounds, |round| &round.plain), "");
    for (index, host) in SENDER_HOSTS.iter().enumerate() {
        row(&format!("{pace}, with the sender on {host}"), describe(rounds, |round| &round.replicated[index]), "");
        let ratio = median(rounds, |round| speed(&round.replicated[index]) / speed(&round.plain));
        row(&format!("that, relative to without, by {basis}"), format!("{ratio:.2}"), "at least 0.8");
    }
}

fn describe(rounds: &[Round], phase: impl Fn(&Round) -> &Phase) -> String {
    format!(
        "{:.0} IOPS, mean {:.2} ms, max {:.0} ms",
        median(rounds, |round| phase(round).iops),
        median(rounds, |round| phase(round).tally.mean_ms()),
        median(rounds, |round| phase(round).tally.longest.as_secs_f64() * 1e3)
    )
}
