//! One round of `luna send`: from `hello` to `done`.
//!
//! Invariant: a recovery point is taken only under the state lock, while this site is the primary one. So none has the content of images that
//! `luna restore` is replacing.

use super::catalog::{Catalog, Point, describe, new_set_id, this_site};
use super::connection::Connection;
use super::decision::NeedsDecision;
use super::images::{Selected, Selection};
use super::source_space::SourceSpace;
use super::store::{StateLock, Store};
use super::upload::{Base, Counts, Snapshots, Upload};
use crate::cmd::local_time::now_ms;
use crate::escape::escaped;
use anyhow::{Context, Result, bail, ensure};
use indicatif::ProgressBar;
use luna_format::pressure::{MIN_FREE_PERCENT_FOR_REPLICATION, MIN_FREE_PERCENT_TO_RESUME_REPLICATION};
use luna_replication::manifest::{Image, Manifest};
use luna_replication::message::{Begin, Hello, Message, Reason, Refusal, unexpected};
use luna_replication::primary::{Role, SetState};
use luna_replication::retention::DAY_MS;
use luna_replication::transfer::Transfer;
use std::time::Duration;

/// The options that a round needs.
#[derive(Clone, Copy)]
pub struct Options {
    pub keep_days: Option<u32>,
    pub interval: Option<Duration>,
    pub timeout: Duration,
    pub checks: bool,
    pub claims: bool,
    /// The epoch with which the target has refused a claim, or 0.
    pub rival_epoch: u64,
}

/// A recovery point that the target has stored.
pub struct Delivery {
    pub point: Point,
    pub counts: Counts,
    pub sent_bytes: u64,
    /// An earlier round had taken it.
    pub is_resumed: bool,
}

pub struct Round<'a> {
    pub store: &'a Store,
    pub catalog: &'a mut Catalog,
    pub selection: &'a Selection,
    pub options: Options,
}

/// The set as it is under the state lock.
struct Locked<'a> {
    lock: StateLock<'a>,
    state: SetState,
    points: Vec<Point>,
}

impl Locked<'_> {
    /// The recovery points that this site has taken since it became the primary one.
    fn own(&self) -> impl DoubleEndedIterator<Item = &Point> {
        self.points.iter().filter(|point| point.manifest.primary.is_same(&self.state.primary))
    }
}

impl<'a> Round<'a> {
    fn measure_space(&self) -> Result<SourceSpace> {
        SourceSpace::measure(self.store, &self.selection.paths())
    }

    fn lock(&mut self) -> Result<Locked<'a>> {
        let lock = self.store.lock_state()?;
        let points = self.catalog.points(self.store)?;
        let state = lock.read_or_create_state(&points, &new_set_id(), &this_site(self.store, 1))?;
        Ok(Locked { lock, state, points })
    }

    /// Fails unless this site may send.
    fn lock_as_primary(&mut self) -> Result<Locked<'a>> {
        let set = self.lock()?;
        let directory = luna_node::paste::path(&self.store.path);
        let problem = if set.state.role(&self.store.volume) != Role::Primary {
            let primary = describe(set.state.successor.as_ref().unwrap_or(&set.state.primary));
            format!(
                "the other site became the primary one {primary}, so this site's images may be stale. To fail back, stop the VM and run 'luna send' on that \
                site, and then 'luna restore {directory} --replace' on this one. To override it with this site's images, send once with --claim"
            )
        } else if set.state.is_restoring {
            format!("'luna restore {directory}' was interrupted, so the images may not belong together; run it again")
        } else {
            return Ok(set);
        };
        bail!(NeedsDecision(problem))
    }

    /// What must happen even if the target is unreachable.
    pub fn prepare(&mut self) -> Result<()> {
        if self.options.claims {
            return self.lock().map(drop);
        }
        let set = self.lock_as_primary()?;
        super::incoming::discard_if_idle(self.store)?;
        let SourceSpace { space, name } = self.measure_space()?;
        let is_paused = !space.allows_replication() || !space.allows_resuming_replication() && set.own().next().is_none();
        // A single run may be what moves the VM off a full volume.
        if !is_paused || self.options.interval.is_none() {
            return Ok(());
        }
        set.lock.delete(set.own())?;
        let history = set.points.len() - set.own().count();
        let advice = if history == 0 {
            String::new()
        } else {
            format!(", for example the {history} older recovery points in {}", escaped(&self.store.path))
        };
        bail!(
            "only {} % of {name} is free, so replication keeps no snapshot and is paused until {MIN_FREE_PERCENT_TO_RESUME_REPLICATION} % is free; \
            enlarge it or free up space{advice}",
            space.free_percent()
        )
    }

    /// The state with which this site introduces itself, and the stored one. They differ for a claim, which counts only if the target hears it.
    fn introduce(&mut self) -> Result<(SetState, SetState)> {
        let stored = if self.options.claims { self.lock() } else { self.lock_as_primary() }?.state;
        let mut offered = stored.clone();
        if stored.role(&self.store.volume) != Role::Primary || stored.is_restoring || self.options.rival_epoch > 0 {
            offered.claim(this_site(self.store, self.options.rival_epoch));
        }
        Ok((offered, stored))
    }

    /// Delivers a recovery point.
    pub fn run(&mut self, connection: &Connection) -> Result<Delivery> {
        let link = &connection.link;
        let sent_before = link.sent_bytes();
        let (state, stored) = self.introduce()?;
        link.send(&Message::Hello(Hello {
            directory: connection.target.directory.clone(),
            set: state.set.clone(),
            primary: state.primary.clone(),
            sequence: state.sequence,
            host: luna_node::options::host_name(),
            keep_days: self.options.keep_days,
            interval_seconds: self.options.interval.map(|interval| interval.as_secs()),
            timeout_ms: u64::try_from(self.options.timeout.as_millis())?,
        }))?;
        let Message::Inventory(inventory) = link.receive()? else { bail!(unexpected()) };
        if !self.options.claims {
            self.selection.require_overlap(inventory.images.iter().map(String::as_str), &connection.target.to_string())?;
        } else if state != stored {
            let set = self.lock()?;
            ensure!(set.state == stored, "the set has changed in the meantime; run the command again");
            set.lock.write_state(&state)?;
        }

        let mut set = self.lock_as_primary()?;
        ensure!(set.state.primary.is_same(&state.primary), "the images were restored in the meantime");
        let common: Vec<Point> = set.points.iter().filter(|point| inventory.points.contains(&point.id())).cloned().collect();
        let is_intact = |point: &&Point| point.open_all(self.store).is_ok();
        let resumed = set.own().filter(|point| inventory.partial == Some(point.id())).find(is_intact).cloned();
        // Without a common one, this may be the wrong target, and the right one still needs its base.
        let base = set.own().rfind(|point| common.iter().any(|other| other.name() == point.name())).or(set.own().next());
        let is_needed = |point: &Point| base.into_iter().chain(&resumed).any(|needed| needed.name() == point.name());
        set.lock.delete(set.own().filter(|point| !is_needed(point)))?;
        let is_resumed = resumed.is_some();
        let point = resumed.map_or_else(|| self.take_point(&mut set), Ok)?;
        drop(set);

        let counts = self.transfer(connection, &point, &common, self.options.checks && !is_resumed)?;
        self.confirm(&point)?;
        Ok(Delivery { point, counts, sent_bytes: link.sent_bytes() - sent_before, is_resumed })
    }

    fn take_point(&self, set: &mut Locked<'_>) -> Result<Point> {
        set.state.sequence += 1;
        set.state.remember_paths(self.selection.images.iter().map(|image| image.entry.path.as_str()));
        set.lock.write_state(&set.state)?;
        let now = jiff::Timestamp::now();
        let name = format!("{}-{:08x}", now.strftime("%Y%m%dT%H%M%SZ"), fastrand::u32(..));
        let sizes = set.lock.take_snapshots(&name, &self.selection.originals())?;
        let image = |(image, size): (&Selected, u64)| Image { size, ..image.entry.clone() };
        let images = self.selection.images.iter().zip(sizes).map(image).collect();
        let time_ms = now.as_millisecond();
        let manifest = Manifest { name, time_ms, primary: set.state.primary.clone(), sequence: set.state.sequence, images };
        let text = serde_json::to_string_pretty(&manifest)? + "\n";
        // A manifest that cannot be parsed would never be deleted.
        let manifest = Manifest::parse(text.as_bytes()).context("cannot describe the recovery point")?;
        let point = Point { manifest: manifest.into(), text: text.into(), time_ms, is_complete: true };
        set.lock.publish(&point)?;
        Ok(point)
    }

    fn transfer(&self, connection: &Connection, point: &Point, common: &[Point], compares_all: bool) -> Result<Counts> {
        let link = &connection.link;
        let mut all = Vec::new();
        for (image, new) in point.manifest.images.iter().zip(point.open_all(self.store)?) {
            let base = self.find_base(image, &new, common)?;
            all.push(Snapshots { new, size: image.size, base });
        }
        let base_name = |snapshots: &Snapshots| Some(snapshots.base.as_ref().filter(|_| !compares_all)?.point.clone());
        link.send(&Message::Begin(Begin { manifest: point.text.to_string(), bases: all.iter().map(base_name).collect() }))?;
        let Message::Ready(ready) = link.receive()? else { bail!(unexpected()) };
        Transfer::new(&point.manifest, &ready)?;

        let bar = ProgressBar::new(all.iter().map(|snapshots| snapshots.size).sum()).with_style(crate::cmd::bar_style("sending"));
        let bar = bar.with_finish(indicatif::ProgressFinish::AndClear);
        let watch = || {
            if self.options.interval.is_some() {
                let SourceSpace { space, name } = self.measure_space()?;
                ensure!(space.allows_replication(), "less than {MIN_FREE_PERCENT_FOR_REPLICATION} % of {name} is free");
            }
            Ok(())
        };
        let mut upload = Upload::new(link, &bar, &watch);
        all.into_iter().zip(ready.methods).try_for_each(|(snapshots, method)| upload.send_image(snapshots, method, ready.start))?;
        link.send(&Message::End { writes: upload.counts.writes })?;
        ensure!(link.receive()? == Message::Done, unexpected());
        Ok(upload.counts)
    }

    fn find_base(&self, image: &Image, new: &std::fs::File, common: &[Point]) -> Result<Option<Base>> {
        for point in common.iter().rev() {
            if let Some(file) = point.open(self.store, &image.name)? {
                return Base::new(point.name(), file, new, image.size);
            }
        }
        Ok(None)
    }

    /// The target has this recovery point, so the older ones are no longer needed here.
    fn confirm(&mut self, point: &Point) -> Result<()> {
        let mut set = self.lock()?;
        if !set.state.primary.is_same(&point.manifest.primary) {
            return Ok(());
        }
        if set.state.confirmed_ms.is_none() {
            set.state.confirmed_ms = Some(now_ms());
            set.lock.write_state(&set.state)?;
        }
        set.lock.update_status(|status| {
            status.newest = Some(point.name().to_owned());
            status.newest_time_ms = Some(point.time_ms);
            status.error = None;
        })?;
        // What this site received before a failover remains a way back until the other site has built up a history of its own.
        let protected_ms = set.state.confirmed_ms.map_or(0, |confirmed_ms| now_ms().saturating_sub(confirmed_ms));
        let has_history_expired = protected_ms > i64::from(set.state.keep_days) * DAY_MS;
        let is_obsolete = |old: &&Point| has_history_expired || old.manifest.primary.is_same(&set.state.primary);
        let keeps_base = self.measure_space()?.space.allows_replication();
        set.lock.delete(set.points.iter().filter(|old| !keeps_base || old.name() != point.name()).filter(is_obsolete))
    }

    /// Acts on the refusal of the target. Returns if another attempt makes sense.
    pub fn settle(&mut self, refusal: &Refusal, site: &str) -> Result<()> {
        let advice = match refusal.code {
            Reason::Full | Reason::Failed => return Ok(()),
            Reason::WrongTarget => bail!(NeedsDecision(format!("{site} reports: {refusal}"))),
            Reason::Stale => {
                "To fail back, stop the VM and run 'luna send' on that site. To override it with this site's images, send once with --claim"
            }
            Reason::BothRestored => "Decide which site has the right images, and send once from that site with --claim",
            Reason::Reverted => {
                "To get the newer data, run 'luna restore' on that site. To override it with this site's images, send once with --claim"
            }
        };
        let other = refusal.primary.as_ref().ok_or_else(unexpected)?;
        if self.options.claims {
            self.options.rival_epoch = other.epoch;
            return Ok(());
        }
        let mut set = self.lock()?;
        set.state.learn_of(other, &self.store.volume);
        set.lock.write_state(&set.state)?;
        bail!(NeedsDecision(format!("{site} refuses this site: {refusal}. {advice}")))
    }
}
