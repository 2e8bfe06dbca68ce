//! One round of `luna send`: from `hello` to `done`.
//!
//! Invariant: a recovery point is taken only under the state lock, while this site is the primary one. So none has the content of images that
//! a failover is replacing.

use super::ancestry::Search;
use super::catalog::{Catalog, Point, describe, set_id, this_site};
use super::connection::{Connection, Target};
use super::decision::NeedsDecision;
use super::fingerprint;
use super::images::{Selected, Selection, former_members, members};
use super::source_space::SourceSpace;
use super::status::{Status, clock_skew_seconds};
use super::store::{StateLock, Store, json_text};
use super::upload::{Base, Counts, Snapshots, Upload};
use crate::rules::manifest::{Gaps, Image, MAX_MANIFEST_BYTES, Manifest};
use crate::rules::message::{Ancestor, Begin, Hello, Message, Method, Reason, Refusal, Site, unexpected};
use crate::rules::primary::{Primary, Role, SetState};
use crate::rules::retention::DAY_MS;
use crate::rules::transfer::Transfer;
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::held_locks;
use luna_client::local_time::now_ms;
use luna_client::progress::Progress;
use luna_client::snapshots::changes::is_unchanged;
use luna_client::snapshots::users::require_unused;
use luna_format::pressure::{MIN_FREE_PERCENT_FOR_REPLICATION, MIN_FREE_PERCENT_TO_RESUME_REPLICATION};
use std::cell::Cell;
use std::fs::File;
use std::time::{Duration, Instant};

const FAIL_BACK: &str =
    "To fail back, run 'luna protect DIR --replicate HOST:DIR' on that site, stop the VM, and run 'luna replica handover DIR' there";

const ACCEPTANCE_INTERVAL: Duration = Duration::from_secs(10);

/// How often the snapshots are taken if the files of the set keep changing.
const MAX_SNAPSHOT_ATTEMPTS: usize = 5;

/// The options that a round needs.
#[derive(Clone, Copy)]
pub(crate) struct Options {
    pub keep_days: Option<u32>,
    pub interval: Option<Duration>,
    pub timeout: Duration,
    pub checks: bool,
    pub claims: bool,
    pub acknowledges: bool,
    pub is_final: bool,
    /// The epoch with which the target has refused a claim, or 0.
    pub rival_epoch: u64,
}

/// A recovery point that the target has stored.
pub(crate) struct Delivery {
    pub point: Point,
    pub counts: Counts,
    pub sent_bytes: u64,
    /// An earlier round had taken it.
    pub is_resumed: bool,
}

pub(crate) struct Round<'a> {
    pub store: &'a Store,
    pub catalog: &'a mut Catalog,
    pub selection: &'a Selection,
    pub options: Options,
}

/// The receiver, and what it has told in this round.
struct Peer<'a> {
    connection: &'a Connection,
    /// It has recovery points of this set, and still takes this site for the primary one.
    has_accepted: bool,
    /// The recovery points that both sites have.
    common: Vec<Point>,
    site: Site,
    lacking: Option<Vec<String>>,
    clock_skew_seconds: Option<u64>,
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

/// How this site introduces itself. It changes no setting of the target.
pub(crate) fn hello_to(target: &Target, state: &SetState, timeout: Duration) -> Result<Hello> {
    Ok(Hello {
        directory: target.directory.clone(),
        set: state.set.clone(),
        primary: state.primary.clone(),
        sequence: state.sequence,
        host: luna_lun::host::host_name(),
        keep_days: None,
        interval_seconds: None,
        timeout_ms: u64::try_from(timeout.as_millis())?,
        time_ms: now_ms(),
    })
}

impl<'a> Round<'a> {
    fn measure_space(&self) -> Result<SourceSpace> {
        SourceSpace::measure(self.store, &self.selection.paths())
    }

    fn lock(&mut self) -> Result<Locked<'a>> {
        let lock = self.store.lock_state()?;
        let points = self.catalog.points(self.store)?;
        let state = lock.read_or_create_state(&points, &set_id(&points), &this_site(self.store, 1))?;
        Ok(Locked { lock, state, points })
    }

    /// Fails unless this site may send.
    fn lock_as_primary(&mut self) -> Result<Locked<'a>> {
        let set = self.lock()?;
        let directory = luna_client::paste::path(&self.store.path);
        let problem = if set.state.role(&self.store.volume) != Role::Primary {
            let primary = describe(set.state.successor.as_ref().unwrap_or(&set.state.primary));
            format!(
                "the other site became the primary one {primary}, so this site's images may be stale. {FAIL_BACK}, and \
                then 'luna replica failover {directory} --replace' on this one. To override it with this site's images, send once with --claim"
            )
        } else if set.state.is_restoring {
            format!("'luna replica failover {directory}' was interrupted, so the images may not belong together; run it again")
        } else {
            return Ok(set);
        };
        bail!(NeedsDecision(problem))
    }

    /// What must happen even if the target is unreachable.
    pub(crate) fn prepare(&mut self) -> Result<()> {
        if self.options.is_final {
            self.selection.paths().iter().try_for_each(|image| require_unused(image))?;
        }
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
    pub(crate) fn run(&mut self, connection: &Connection) -> Result<Delivery> {
        let link = &connection.link;
        let sent_before = link.sent_bytes();
        let (state, stored) = self.introduce()?;
        link.send(&Message::Hello(Hello {
            keep_days: self.options.keep_days,
            interval_seconds: self.options.interval.map(|interval| interval.as_secs()),
            ..hello_to(&connection.target, &state, self.options.timeout)?
        }))?;
        let Message::Inventory(inventory) = link.receive()? else { bail!(unexpected()) };
        let clock_skew_seconds = clock_skew_seconds(inventory.site.time_ms);
        if !self.options.claims {
            let former = former_members(Some(&stored), &self.catalog.points(self.store)?, &self.store.volume);
            self.selection.require_overlap(inventory.images.iter().map(String::as_str), &former, &connection.target.to_string())?;
        } else if state != stored {
            let set = self.lock()?;
            ensure!(set.state == stored, "the set has changed in the meantime; run the command again");
            set.lock.write_state(&state)?;
        }

        let mut set = self.lock_as_primary()?;
        ensure!(set.state.primary.is_same(&state.primary), "the images were restored in the meantime");
        let has_accepted = !inventory.points.is_empty();
        if has_accepted {
            // A full volume must not keep the round from freeing space.
            let _ = set.lock.note_acceptance();
        }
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

        let mut peer = Peer { connection, has_accepted, common, site: inventory.site, lacking: None, clock_skew_seconds };
        let counts = self.transfer(&mut peer, &point, self.options.checks && !is_resumed)?;
        // A nearly full site deletes the snapshots when it confirms them.
        let final_snapshots = (self.options.is_final && !is_resumed).then(|| point.open_all(self.store)).transpose()?;
        self.confirm(&point, &peer)?;
        if let Some(snapshots) = final_snapshots {
            self.hand_over(&snapshots, &peer)?;
        }
        Ok(Delivery { point, counts, sent_bytes: link.sent_bytes() - sent_before, is_resumed })
    }

    /// Gives up the primary role, if the delivered snapshots are still the content of the set.
    fn hand_over(&mut self, snapshots: &[File], peer: &Peer<'_>) -> Result<()> {
        let mut set = self.lock_as_primary()?;
        ensure!(self.selection.changed(&self.store.path)?.is_none(), "the files of the set have changed; run the command again");
        for (image, snapshot) in self.selection.paths().iter().zip(snapshots) {
            require_unused(image)?;
            ensure!(is_unchanged(snapshot, image)?, "{} was written during the transfer; run the command again", escaped(image));
        }
        set.state.successor = Some(Primary {
            epoch: set.state.primary.epoch + 1,
            volume: peer.site.volume.clone(),
            host: peer.connection.target.site().chars().take(63).collect(),
            since_ms: now_ms(),
        });
        set.lock.write_state(&set.state)
    }

    /// Lists the files again after the snapshots. One that has appeared before them, such as an overlay, may hold writes that they depend on.
    fn take_point(&self, set: &mut Locked<'_>) -> Result<Point> {
        let mut selection = self.selection.clone();
        for _ in 0..MAX_SNAPSHOT_ATTEMPTS {
            let now = jiff::Timestamp::now();
            let name = format!("{}-{:08x}", now.strftime("%Y%m%dT%H%M%SZ"), fastrand::u32(..));
            let sizes = set.lock.take_snapshots(&name, &selection.originals());
            let changed = selection.changed(&self.store.path);
            if matches!(changed, Ok(None)) {
                return self.publish(set, &selection, name, now.as_millisecond(), sizes?);
            }
            // Without a manifest, the snapshots count as leftovers.
            set.lock.delete([])?;
            selection = changed?.unwrap_or(selection);
        }
        bail!("cannot take a recovery point in {}: the files of the set keep being created, replaced or deleted", escaped(&self.store.path))
    }

    fn publish(&self, set: &mut Locked<'_>, selection: &Selection, name: String, time_ms: i64, sizes: Vec<u64>) -> Result<Point> {
        let state = &mut set.state;
        if let Some(newest) = set.points.last().filter(|_| state.disks.is_empty()) {
            state.disks = members(&newest.manifest, &self.store.volume);
        }
        selection.note_departures(state);
        if self.options.acknowledges {
            state.departed.clear();
        }
        state.sequence += 1;
        state.remember_paths(selection.images.iter().map(|image| image.entry.path.as_str()));
        let image = |(image, size): (&Selected, u64)| Image { size, ..image.entry.clone() };
        let mut manifest = Manifest {
            name,
            time_ms,
            primary: state.primary.clone(),
            sequence: state.sequence,
            images: selection.images.iter().zip(sizes).map(image).collect(),
            set: Some(state.set.clone()),
            gaps: Gaps {
                departed: state.departed.clone(),
                fingerprints: selection
                    .gaps
                    .needs
                    .iter()
                    .map(|path| fingerprint::of_need(self.store, &selection.shared_disks, path))
                    .collect(),
                ..selection.gaps.clone()
            },
        };
        state.disks = members(&manifest, &self.store.volume);
        set.lock.write_state(state)?;
        if json_text(&manifest)?.len() > MAX_MANIFEST_BYTES {
            luna_client::progress::warn("the ACLs of this VM do not fit into a recovery point, so only root can use its restored images");
            for image in &mut manifest.images {
                *image = Image { mode: image.mode & 0o700, rights: None, directory_rights: None, ..image.clone() };
            }
        }
        let text = json_text(&manifest)?;
        // A manifest that cannot be parsed would never be deleted.
        let manifest = Manifest::parse(text.as_bytes()).context("cannot describe the recovery point")?;
        let point = Point { manifest: manifest.into(), text: text.into(), time_ms, is_complete: true };
        set.lock.publish(&point)?;
        Ok(point)
    }

    fn transfer(&self, peer: &mut Peer<'_>, point: &Point, compares_all: bool) -> Result<Counts> {
        let link = &peer.connection.link;
        let mut all = Vec::new();
        let mut begin = Begin { manifest: point.text.to_string(), bases: Vec::new(), ancestors: Vec::new() };
        for (image, new) in point.manifest.images.iter().zip(point.open_all(self.store)?) {
            let mut base = self.find_base(image, &new, &peer.common)?;
            begin.bases.push(base.as_ref().filter(|_| !compares_all).map(|base| base.point.clone()));
            let mut offered = None;
            if base.is_none()
                && !compares_all
                && let Some((ancestor, file)) = self.find_ancestor(image, &new, peer)
            {
                base = Base::new(&ancestor.point.name, file, &new, image.size)?;
                offered = base.is_some().then_some(ancestor);
            }
            begin.ancestors.push(offered);
            all.push(Snapshots { new, size: image.size, base });
        }
        held_locks::require_all()?;
        link.send(&Message::Begin(begin.clone()))?;
        let Message::Ready(ready) = link.receive()? else { bail!(unexpected()) };
        Transfer::new(&point.manifest, &ready)?;
        peer.lacking = ready.lacking;
        for ((snapshots, ancestor), method) in all.iter_mut().zip(&begin.ancestors).zip(&ready.methods) {
            // An ancestor that the receiver has declined says nothing about its copy.
            snapshots.base.take_if(|_| ancestor.is_some() && *method != Method::Changes);
        }

        let progress = Progress::begin("sending", all.iter().map(|snapshots| snapshots.size).sum());
        let renewed = Cell::new(Instant::now());
        let watch = || {
            // HA may have noticed a cold start only after this round began, and cannot ask the other site during the transfer.
            if peer.has_accepted && renewed.get().elapsed() > ACCEPTANCE_INTERVAL {
                renewed.set(Instant::now());
                held_locks::require_all()?;
                let _ = self.store.lock_state().and_then(|lock| lock.note_acceptance());
            }
            if self.options.interval.is_some() {
                let SourceSpace { space, name } = self.measure_space()?;
                ensure!(space.allows_replication(), "less than {MIN_FREE_PERCENT_FOR_REPLICATION} % of {name} is free");
            }
            Ok(())
        };
        let mut upload = Upload::new(link, ready.accepts_zstd, &progress, &watch);
        all.into_iter().zip(ready.methods).try_for_each(|(snapshots, method)| upload.send_image(snapshots, method, ready.start))?;
        held_locks::require_all()?;
        link.send(&Message::End { writes: upload.counts.writes })?;
        ensure!(link.receive()? == Message::Done, unexpected());
        Ok(upload.counts)
    }

    fn find_base(&self, image: &Image, new: &File, common: &[Point]) -> Result<Option<Base>> {
        for point in common.iter().rev() {
            if let Some(file) = point.open(self.store, &image.name)? {
                return Base::new(point.name(), file, new, image.size);
            }
        }
        Ok(None)
    }

    fn find_ancestor(&self, image: &Image, new: &File, peer: &Peer<'_>) -> Option<(Ancestor, File)> {
        let mut search = Search::new(image, new);
        if let Some(newest) = peer.common.last() {
            search.try_point(self.store, newest, &peer.connection.target.directory);
        }
        if search.best.is_none() {
            search.try_other_sets(self.store, &peer.site.volume);
        }
        search.best
    }

    /// The target has this recovery point, so the older ones are no longer needed here.
    fn confirm(&mut self, point: &Point, peer: &Peer<'_>) -> Result<()> {
        let mut set = self.lock()?;
        if !set.state.primary.is_same(&point.manifest.primary) {
            return Ok(());
        }
        let previous_ms = Status::read(self.store)?.newest_time_ms.unwrap_or(0);
        if set.state.confirmed_ms.is_none() {
            set.state.confirmed_ms = Some(now_ms().max(peer.site.time_ms));
            set.lock.write_state(&set.state)?;
        }
        set.lock.update_status(|status| {
            status.newest = Some(point.name().to_owned());
            status.newest_time_ms = Some(point.time_ms);
            status.error = None;
            status.manifest = Some(Manifest::clone(&point.manifest));
            status.delivered_ms = Some(now_ms());
            status.target = Some(peer.site.clone());
            status.lacking.clone_from(&peer.lacking);
            status.clock_skew_seconds = peer.clock_skew_seconds;
        })?;
        // What this site received before a failover remains a way back until the other site has built up a history of its own.
        // No single reading of a clock ends that time.
        let agreed_ms = now_ms().min(peer.site.time_ms).min(previous_ms);
        let protected_ms = set.state.confirmed_ms.map_or(0, |confirmed_ms| agreed_ms.saturating_sub(confirmed_ms));
        let has_history_expired = protected_ms > i64::from(set.state.keep_days) * DAY_MS;
        let is_own = |old: &Point| old.manifest.primary.is_same(&set.state.primary);
        let last_copy =
            |path: &String| set.points.iter().rfind(|old| !is_own(old) && old.is_complete && old.manifest.image_at(path).is_some());
        let spared: Vec<&str> = set.state.departed.iter().filter_map(last_copy).map(Point::name).collect();
        let is_obsolete = |old: &&Point| is_own(old) || has_history_expired && !spared.contains(&old.name());
        let keeps_base = self.measure_space()?.space.allows_replication();
        set.lock.delete(set.points.iter().filter(|old| !keeps_base || old.name() != point.name()).filter(is_obsolete))
    }

    /// Acts on the refusal of the target. Returns if another attempt makes sense.
    pub(crate) fn settle(&mut self, refusal: &Refusal, site: &str) -> Result<()> {
        let advice = match refusal.code {
            Reason::Full | Reason::Failed => return Ok(()),
            Reason::WrongTarget => bail!(NeedsDecision(format!("{site} reports: {refusal}"))),
            Reason::Stale => &format!("{FAIL_BACK}. To override it with this site's images, send once with --claim"),
            Reason::BothRestored => "Decide which site has the right images, and send once from that site with --claim",
            Reason::Reverted => {
                "To get the newer data, run 'luna replica failover DIR' on that site. To override it with this site's images, send once with --claim"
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
