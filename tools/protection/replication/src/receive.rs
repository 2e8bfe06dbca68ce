//! The receiving site: admits a sender, stores its recovery points, and expires the old ones.
//!
//! Invariant: the sender may be hostile. It can add recovery points below `--only`, but can neither change one nor make one expire early, nor touch another file.

use super::catalog::{Catalog, Point, complete_point, describe, read_state, require_no_sets_below};
use super::decision::NeedsDecision;
use super::incoming::{Incoming, Staging, has_partial};
use super::link::{Broken, DEFAULT_TIMEOUT, Link};
use super::register::register;
use super::source_space::SourceSpace;
use super::status::clock_skew_seconds;
use super::store::{Lock, RECEIVE_LOCK, Store};
use super::{defects, prune, writers};
use crate::rules::manifest::Manifest;
use crate::rules::message::{Ancestor, Hello, Inventory, MAX_POINTS, Message, PointId, Position, Ready, Reason, Refusal, Site, unexpected};
use crate::rules::primary::{Conflict, SetState};
use crate::rules::retention::DAY_MS;
use crate::rules::transfer::Transfer;
use anyhow::{Context, Result, anyhow, bail, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::local_time::now_ms;
use luna_client::lun_check::require_lun_of;
use luna_client::progress;
use luna_client::snapshots::chunks::map_in_order;
use luna_format::pressure::MIN_FREE_PERCENT_TO_RESUME_REPLICATION;
use std::{
    fs::File,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The free space is measured again after this much data.
const SPACE_CHECK_BYTES: usize = 4 << 20;
/// The daemon answers with the figures of a quota that it has, and renews them afterwards if they are two seconds old.
const QUOTA_DELAY: Duration = Duration::from_secs(3);
/// The daemon frees the blocks of deleted snapshots in the background.
const MAX_RECLAIM_WAIT: Duration = Duration::from_secs(5);

/// What the receiving site allows a sender.
#[derive(Clone, Debug, Default)]
pub struct ReceiveOptions {
    /// Accept only replica directories below this one, and no request to shorten the retention.
    pub only: Option<PathBuf>,
    /// The retention, whatever the sender asks for.
    pub keep_days: Option<u32>,
}

/// Stores the recovery points that arrive on `input`, until the sender closes it. An error is also sent to the other site.
pub fn receive(options: &ReceiveOptions, input: OwnedFd, output: OwnedFd) -> Result<()> {
    luna_client::lock_urgency::declare_unattended();
    let link = Link::new(input, output, DEFAULT_TIMEOUT)?;
    serve(options, &link).inspect_err(|error| {
        let code = if is_out_of_space(error) { Reason::Full } else { Reason::Failed };
        let advice = if code == Reason::Full {
            "; free up space, raise the quota, or delete old recovery points there with 'luna replica prune'"
        } else {
            ""
        };
        let refusal = error.downcast_ref().cloned().unwrap_or_else(|| Refusal { code, text: one_line(error) + advice, primary: None });
        // The link may be what has failed.
        let _ = link.send(&Message::Refusal(refusal));
    })
}

fn is_out_of_space(error: &anyhow::Error) -> bool {
    let errno =
        error.downcast_ref().and_then(std::io::Error::raw_os_error).or(error.downcast_ref().map(|e: &rustix::io::Errno| e.raw_os_error()));
    errno == Some(libc::ENOSPC)
}

fn serve(options: &ReceiveOptions, link: &Link) -> Result<()> {
    let mut catalog = Catalog::default();
    while let Some(message) = link.receive_when_idle()? {
        let Message::Hello(hello) = message else { bail!(unexpected()) };
        link.set_timeout(Duration::from_millis(hello.timeout_ms));
        let store = open_store(options.only.as_deref(), Path::new(&hello.directory))?;
        if store.volume == hello.primary.volume {
            bail!(wrong_target(format!("{} is on the sender's own volume; replicate to another one", escaped(&store.path))));
        }
        require_no_sets_below(&store)
            .map_err(|error| error.downcast().map_or_else(|other| other, |NeedsDecision(text)| wrong_target(text).into()))?;
        let _turn = wait_for_turn(&store, &hello)?;
        Round { options, link, store: &store, catalog: &mut catalog, hello: &hello }.run()?;
    }
    Ok(())
}

fn wrong_target(text: String) -> Refusal {
    Refusal { code: Reason::WrongTarget, text, primary: None }
}

fn open_store(only: Option<&Path>, directory: &Path) -> Result<Store> {
    require_lun_of(only.unwrap_or(directory), None)?;
    let Some(root) = only else { return Store::create(directory) };
    let is_visible = |relative: &&Path| relative.components().all(|part| !part.as_os_str().as_encoded_bytes().starts_with(b"."));
    let Some(relative) = directory.strip_prefix(root).ok().filter(is_visible).filter(|relative| relative.file_name().is_some()) else {
        bail!(wrong_target(format!(
            "this key may only write to directories below {} that are not hidden; give each VM one of its own",
            escaped(root)
        )));
    };
    Store::create(root)?.create_below(relative)
}

/// The receiver of a sender that has failed gives up after the timeout.
fn wait_for_turn(store: &Store, hello: &Hello) -> Result<Lock> {
    let deadline = Instant::now() + 2 * Duration::from_millis(hello.timeout_ms).min(DEFAULT_TIMEOUT);
    loop {
        if let Some(lock) = store.try_lock(RECEIVE_LOCK)? {
            return Ok(lock);
        }
        ensure!(Instant::now() < deadline, "another transfer to {} is still running", escaped(&store.path));
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Arriving data must leave room for this site's own VMs, and for their replication.
fn require_room(store: &Store) -> Result<()> {
    let SourceSpace { space, name } = SourceSpace::measure(store, &[])?;
    if space.allows_resuming_replication() {
        return Ok(());
    }
    Err(rustix::io::Errno::NOSPC)
        .context(format!("{name} is nearly full, and its last {MIN_FREE_PERCENT_TO_RESUME_REPLICATION} % are left to VMs"))
}

fn holds_within(time: Duration, condition: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + time;
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}

struct Round<'a> {
    options: &'a ReceiveOptions,
    link: &'a Link,
    store: &'a Store,
    catalog: &'a mut Catalog,
    hello: &'a Hello,
}

impl Round<'_> {
    fn run(&mut self) -> Result<()> {
        let hello_ms = now_ms();
        let (state, points) = self.admit_sender()?;
        let points = self.make_room(points, state.keep_days)?;
        let result = self.receive_point(&state, &points, hello_ms);
        if let Err(error) = &result
            && !error.is::<Refusal>()
            && let Ok(lock) = self.store.lock_state()
        {
            // Monitoring is not worth hiding the first error for.
            let _ = lock.update_status(|status| status.error = Some(one_line(error)));
            if is_out_of_space(error) {
                // The next attempt gets the space. A limit on the number of files shows in no other way.
                let _ = prune::by_calendar(&lock, &points, state.keep_days, self.hello.time_ms.min(now_ms()));
            }
        }
        result
    }

    /// If the target is nearly full, deletes what is older than the retention. Returns what remains.
    fn make_room(&self, points: Vec<Point>, keep_days: u32) -> Result<Vec<Point>> {
        if !prune::has_overdue(&points, keep_days) {
            return Ok(points);
        }
        let is_low = || SourceSpace::of_replica(self.store).is_ok_and(|space| !space.allows_resuming_replication());
        // The last attempt may have filled the quota.
        let patience = if has_partial(self.store) { QUOTA_DELAY } else { Duration::ZERO };
        if !holds_within(patience, is_low) {
            return Ok(points);
        }
        // It may also have been raised since the daemon last looked.
        if holds_within(patience, || !is_low()) {
            return Ok(points);
        }
        let remaining = prune::by_calendar(&self.store.lock_state()?, &points, keep_days, self.hello.time_ms.min(now_ms()))?;
        if remaining.len() < points.len() {
            self.store.sync()?;
            holds_within(MAX_RECLAIM_WAIT, || !is_low());
        }
        Ok(remaining)
    }

    /// `None` unless this sender may use the ancestor's directory, and knows its manifest. The image is then sent without it.
    fn open_ancestor(&self, ancestor: &Ancestor) -> Option<File> {
        let store = Store::open(Path::new(&ancestor.directory)).ok().filter(|store| store.mount.device == self.store.mount.device)?;
        if let Some(root) = &self.options.only
            && !store.path.starts_with(root.canonicalize().ok()?)
        {
            return None;
        }
        let point = complete_point(&store, &ancestor.point.name, &store.files().ok()?).ok()?;
        point.filter(|point| point.id() == ancestor.point)?.open(&store, &ancestor.image).ok()?
    }

    /// Returns the state and the recovery points of the set.
    fn admit_sender(&mut self) -> Result<(SetState, Vec<Point>)> {
        let lock = self.store.lock_state()?;
        let points = self.catalog.points(self.store)?;
        let mut state = lock.read_or_create_state(&points, &self.hello.set, &self.hello.primary)?;
        self.judge(&state, &points, self.hello.sequence)?;
        let before = state.clone();
        // A restricted key must not be able to shorten the history.
        let requested_days = self.hello.keep_days.filter(|days| self.options.only.is_none() || *days > state.keep_days);
        state.keep_days = self.options.keep_days.or(requested_days).unwrap_or(state.keep_days);
        if state != before {
            lock.write_state(&state)?;
        }
        // Only root may be able to, and nobody here would see a warning.
        let _ = register(self.store);
        let points = prune::by_rule(&lock, &points, state.keep_days)?;
        let _ = lock.update_status(|status| {
            status.peer = Some(self.hello.host.clone());
            status.interval_seconds = self.hello.interval_seconds.or(status.interval_seconds);
            status.keep_days = Some(state.keep_days);
            status.clock_skew_seconds = clock_skew_seconds(self.hello.time_ms);
        });
        Ok((state, points))
    }

    /// The texts are printed on the sender's site, so they speak from its point of view.
    fn judge(&self, state: &SetState, points: &[Point], sequence: u64) -> Result<()> {
        let directory = escaped(&self.store.path);
        if state.set != self.hello.set {
            bail!(wrong_target(format!(
                "{directory} belongs to another replication set; choose another directory. If it does hold these images, delete its set.json \
                and send once with --claim"
            )));
        }
        let newest = points.last().map(|newest| newest.manifest.order());
        let Err(conflict) = state.judge(&self.hello.primary, sequence, newest) else { return Ok(()) };
        let takeover = describe(&state.primary);
        let (code, text) = match conflict {
            Conflict::Stale => (Reason::Stale, format!("the images were restored there {takeover}, so this site's are stale")),
            Conflict::BothRestored => (Reason::BothRestored, format!("both sites have restored these images, that one {takeover}")),
            Conflict::Reverted => (
                Reason::Reverted,
                format!("{directory} has newer recovery points than this site knows of, as if this volume had been reverted"),
            ),
            Conflict::Implausible => (Reason::Failed, "the sender's epoch is implausibly high".to_owned()),
        };
        bail!(Refusal { code, text, primary: Some(state.primary.clone()) })
    }

    /// This waits for `begin`, because the sender stores a claim only after `inventory`. Otherwise neither site might be the primary one.
    fn note_successor(&self) -> Result<()> {
        let lock = self.store.lock_state()?;
        let Some(before) = read_state(self.store, &[])? else { return Ok(()) };
        let mut state = before.clone();
        state.learn_of(&self.hello.primary, &self.store.volume);
        if state == before { Ok(()) } else { lock.write_state(&state) }
    }

    /// Fails if a failover has begun in the meantime.
    fn judge_again(&mut self, point: &Point) -> Result<Vec<Point>> {
        let points = self.catalog.points(self.store)?;
        let state = read_state(self.store, &points)?.context("set.json has been deleted")?;
        self.judge(&state, &points, point.manifest.sequence)?;
        let is_newest = points.last().is_none_or(|newest| newest.manifest.order() < point.manifest.order());
        ensure!(is_newest && points.iter().all(|other| other.name() != point.name()), "the recovery point {} is not new", point.name());
        Ok(points)
    }

    fn receive_point(&mut self, state: &SetState, points: &[Point], hello_ms: i64) -> Result<()> {
        let staging = Staging::open(self.store)?;
        let is_unfinished = |partial: &PointId| points.iter().all(|point| point.name() != partial.name);
        self.link.send(&Message::Inventory(Inventory {
            points: points[points.len().saturating_sub(MAX_POINTS)..].iter().map(Point::id).collect(),
            partial: staging.checkpoint()?.map(|checkpoint| checkpoint.point).filter(is_unfinished),
            images: points.last().map_or_default(|newest| newest.paths().map(String::from).collect()),
            site: Site {
                volume: self.store.volume.clone(),
                time_ms: now_ms(),
                free_percent: SourceSpace::of_replica(self.store)?.free_percent(),
                has_writer: writers::is_set_written(self.store, state, points.last().map(|newest| &*newest.manifest)),
            },
        }))?;
        // A sender that has only asked whether it is still the primary site leaves here.
        let Some(message) = self.link.receive_unless_closed()? else { return Ok(()) };
        let Message::Begin(begin) = message else { bail!(unexpected()) };
        let manifest = Manifest::parse(begin.manifest.as_bytes())?;
        ensure!(manifest.primary.is_same(&self.hello.primary), "the recovery point was not taken by the sender");
        let time_ms = manifest.time_ms.max(hello_ms).min(now_ms());
        let mut point = Point { manifest: manifest.into(), text: begin.manifest.as_str().into(), time_ms, is_complete: true };
        // A recovery point that is sent again is as old as it was the first time.
        if let Some(checkpoint) = staging.checkpoint()?.filter(|checkpoint| checkpoint.point == point.id()) {
            point.time_ms = checkpoint.time_ms;
        }
        self.judge_again(&point)?;
        self.note_successor()?;

        let mut incoming = staging.begin(self.store, points, &point, &begin, &|ancestor| self.open_ancestor(ancestor))?;
        let mut written = incoming.checkpoint.ready.start;
        if let Err(error) = self.receive_data(&point, &mut incoming, &mut written) {
            if error.is::<Broken>() || is_out_of_space(&error) {
                // If this fails, the transfer resumes from an earlier checkpoint.
                let _ = incoming.save_checkpoint(written);
            }
            return Err(error);
        }
        incoming.sync()?;
        // The first recovery point of each day gets a pass.
        let previous_day = points.last().map(|newest| newest.time_ms / DAY_MS).filter(|day| *day != point.time_ms / DAY_MS);
        let last_pass = points.iter().find(|old| old.is_complete && Some(old.time_ms / DAY_MS) == previous_day);
        // Only root can reach the daemon.
        if let Some(last_pass) = last_pass
            && rustix::process::geteuid().is_root()
            && let Err(error) = incoming.defragment(self.store, last_pass)
        {
            progress::warn(format!("the daily defragmentation of the replica is incomplete: {error:#}"));
        }
        self.commit(&point, &incoming)?;
        drop(incoming);
        staging.clear(&[])?;
        self.link.send(&Message::Done)
    }

    /// Runs until `end`. All writes before the position `written` have completed, even after an error.
    fn receive_data(&mut self, point: &Point, incoming: &mut Incoming<'_>, written: &mut Position) -> Result<()> {
        let link = self.link;
        let mut transfer = Transfer::new(&point.manifest, &incoming.checkpoint.ready)?;
        let lacking = Some(defects::lacking_here(self.store, &point.manifest));
        link.send(&Message::Ready(Ready { lacking, accepts_zstd: true, ..incoming.checkpoint.ready.clone() }))?;
        let mut unchecked_bytes = SPACE_CHECK_BYTES;
        let mut checkpoint_due = Instant::now() + CHECKPOINT_INTERVAL;
        loop {
            let mut other = None;
            let mut next_write = || {
                let message = link.receive()?;
                transfer.admit(&message)?;
                if let Message::Data { bytes, .. } = &message {
                    unchecked_bytes += bytes.len();
                    if unchecked_bytes > SPACE_CHECK_BYTES {
                        unchecked_bytes = 0;
                        require_room(self.store)?;
                    }
                }
                if matches!(message, Message::Checksums { .. } | Message::End { .. }) {
                    other = Some(message);
                    return Ok(None);
                }
                Ok(Some((message, transfer.position())))
            };
            let writes = std::iter::from_fn(|| if Instant::now() < checkpoint_due { next_write().transpose() } else { None });
            let write = |(message, end): (Message, Position)| match message {
                Message::Data { at, bytes } => incoming.write(at, &bytes).map(|()| end),
                Message::Zero { at, length } => incoming.zero(at, length).map(|()| end),
                _ => Ok(end),
            };
            map_in_order(writes, write, |end| {
                *written = end;
                Ok(())
            })?;
            match other {
                Some(Message::Checksums { at, checksums }) => {
                    link.send(&Message::Wanted { at, bits: incoming.differences(at, &checksums)? })?
                }
                Some(_) => return Ok(()),
                None => {
                    self.judge_again(point)?;
                    incoming.save_checkpoint(*written)?;
                    checkpoint_due = Instant::now() + CHECKPOINT_INTERVAL;
                }
            }
        }
    }

    fn commit(&mut self, point: &Point, incoming: &Incoming<'_>) -> Result<()> {
        let lock = self.store.lock_state()?;
        let mut points = self.judge_again(point)?;
        let sizes = lock.take_snapshots(point.name(), &incoming.originals())?;
        if !sizes.into_iter().eq(point.manifest.images.iter().map(|image| image.size)) {
            return Err(anyhow!("another process has resized an arriving image"));
        }
        lock.publish(point)?;
        points.push(point.clone());
        let state = read_state(self.store, &points)?.context("set.json has been deleted")?;
        if read_state(self.store, &[])?.as_ref() != Some(&state) {
            lock.write_state(&state)?;
        }
        let _ = lock.update_status(|status| {
            status.newest = Some(point.name().to_owned());
            status.newest_time_ms = Some(point.time_ms);
            status.error = None;
            status.manifest = None;
            status.target = None;
        });
        prune::by_rule(&lock, &points, state.keep_days).map(drop)
    }
}
