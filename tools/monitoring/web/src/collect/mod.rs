//! The collector: one thread asks the daemon (`live`), and one for each [`probe`] reads the volume through a child process.
//!
//! Invariants: the load on the volume does not depend on the number of browsers. A thread waits for its child, so an outage of any length
//! blocks at most one process for each probe.

mod live;
mod pace;
pub mod probe;

use crate::observations::{Observations, Observed};
use anyhow::Result;
use luna_client::failure::one_line;
use luna_health::replication::query::Readings;
use pace::Pacer;
use parking_lot::Mutex;
use probe::{Order, Probe};
use serde::de::DeserializeOwned;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

/// How often a thread checks whether its probe is due.
const TICK: Duration = Duration::from_millis(500);

/// A probe, and what becomes of its output.
struct Source<T> {
    probe: Probe,
    parse: fn(Vec<u8>, &Path) -> Result<T>,
    target: fn(&mut Observations) -> &mut Observed<T>,
}

/// The threads run until the process exits.
pub(crate) fn start(shared: &Arc<Mutex<Observations>>, scan_pause: Option<Duration>) -> io::Result<()> {
    let for_live = Arc::clone(shared);
    thread::Builder::new().spawn(move || live::follow(&for_live))?;
    let readings = |output, dir: &Path| Readings::parse(output, dir).map(Arc::new);
    Source { probe: Probe::Protection, parse: readings, target: |seen| &mut seen.protection }.spawn(shared, scan_pause)?;
    Source { probe: Probe::Inventory, parse: json, target: |seen| &mut seen.inventory }.spawn(shared, scan_pause)?;
    Source { probe: Probe::Fragmentation, parse: json, target: |seen| &mut seen.fragmentation }.spawn(shared, scan_pause)?;
    Source { probe: Probe::Events, parse: json, target: |seen| &mut seen.events }.spawn(shared, scan_pause)
}

fn json<T: DeserializeOwned>(output: Vec<u8>, _: &Path) -> Result<T> {
    Ok(serde_json::from_slice(&output)?)
}

impl<T: 'static> Source<T> {
    fn spawn(self, shared: &Arc<Mutex<Observations>>, scan_pause: Option<Duration>) -> io::Result<()> {
        let shared = Arc::clone(shared);
        thread::Builder::new().spawn(move || self.follow(&shared, Pacer::new(self.probe, scan_pause))).map(drop)
    }

    fn follow(&self, shared: &Mutex<Observations>, mut pacer: Pacer) {
        let mut last_order = None;
        loop {
            thread::sleep(TICK);
            let Some(order) = self.order(&shared.lock()) else { continue };
            if last_order.as_ref() == Some(&order) && !pacer.is_due(Instant::now(), shared.lock().is_watched()) {
                continue;
            }
            let started = Instant::now();
            let result = order.execute().and_then(|output| (self.parse)(output, &order.dir()));
            pacer.finish(started, Instant::now(), result.is_ok());
            let mut seen = shared.lock();
            match result {
                _ if seen.status().volume.id != order.volume => {}
                Ok(value) => (self.target)(&mut seen).set(value, pacer.max_age()),
                Err(error) => (self.target)(&mut seen).error = Some(one_line(&error)),
            }
            last_order = Some(order);
        }
    }

    /// `None` if the probe would block or fail. An order that differs from the last one is due immediately.
    fn order(&self, seen: &Observations) -> Option<Order> {
        let reads_lun = self.probe == Probe::Events;
        let obstacle = if reads_lun { seen.lun_obstacle() } else { seen.volume_obstacle() };
        let mount = seen.mount.as_ref().filter(|_| obstacle.is_none())?;
        let status = seen.status();
        Some(Order {
            probe: self.probe,
            dir: mount.dir.clone().into(),
            device: mount.device.clone(),
            volume: status.volume.id.clone(),
            lun: status.volume.luns.first().cloned().unwrap_or_else(|| mount.source.clone()),
            epoch: reads_lun.then_some(status.epoch),
        })
    }
}
