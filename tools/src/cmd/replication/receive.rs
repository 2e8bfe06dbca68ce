//! `luna receive`: the other end of `luna send`, which ssh starts.
//!
//! Invariant: the sender may be hostile. It can add recovery points below `--only`, but can neither change one nor make one expire early, nor touch another file.

use super::catalog::{Catalog, Point, describe, read_state, require_no_sets_below};
use super::decision::NeedsDecision;
use super::incoming::{Incoming, Staging};
use super::link::{Broken, DEFAULT_TIMEOUT, Link};
use super::report::register;
use super::send::keep_days_parser;
use super::store::{Lock, RECEIVE_LOCK, StateLock, Store};
use crate::cmd::local_time::now_ms;
use crate::cmd::versions::chunks::map_in_order;
use crate::{escape::escaped, failure::one_line, lun_check::require_lun_of};
use anyhow::{Context, Result, anyhow, bail, ensure};
use luna_replication::manifest::Manifest;
use luna_replication::message::{Hello, Inventory, MAX_POINTS, Message, PointId, Position, Reason, Refusal, unexpected};
use luna_replication::primary::{Conflict, SetState};
use luna_replication::retention::{self, Arrival, DAY_MS};
use luna_replication::transfer::Transfer;
use std::{
    io::{IsTerminal, stdin, stdout},
    os::fd::AsFd,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Arguments of `luna receive`.
#[derive(Debug, clap::Args)]
#[command(after_help = "'luna send' starts this command through ssh. To restrict a sender's key to it, add this line to authorized_keys:

  restrict,command=\"/usr/sbin/luna receive --only /srv/vms/replica --keep 30\" ssh-ed25519 AAAA...

Whoever steals that key can add recovery points, but cannot change the earlier ones or shorten their retention.

Examples:
  luna receive --only /srv/vms/replica --keep 30")]
pub struct ReceiveArgs {
    /// Accept only replica directories below this directory
    #[arg(long, value_name = "DIR")]
    pub only: Option<PathBuf>,
    /// How many days of recovery points to keep [default: as the sender asks; with --only, it can only ask for more]
    #[arg(long, value_name = "DAYS", value_parser = keep_days_parser())]
    pub keep: Option<u32>,
}

/// Runs the command.
pub fn run(args: &ReceiveArgs) -> Result<()> {
    ensure!(!stdin().is_terminal(), "luna receive is started by 'luna send' on the other site, not on a terminal; see 'luna help send'");
    let link = Link::new(stdin().as_fd().try_clone_to_owned()?, stdout().as_fd().try_clone_to_owned()?, DEFAULT_TIMEOUT)?;
    serve(args, &link).inspect_err(|error| {
        let code = if is_out_of_space(error) { Reason::Full } else { Reason::Failed };
        let advice = if code == Reason::Full { "; free up space, or raise the quota" } else { "" };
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

fn serve(args: &ReceiveArgs, link: &Link) -> Result<()> {
    let mut catalog = Catalog::default();
    while let Some(message) = link.receive_when_idle()? {
        let Message::Hello(hello) = message else { bail!(unexpected()) };
        link.set_timeout(Duration::from_millis(hello.timeout_ms));
        let store = open_store(args.only.as_deref(), Path::new(&hello.directory))?;
        if store.volume == hello.primary.volume {
            bail!(wrong_target(format!("{} is on the sender's own volume; replicate to another one", escaped(&store.path))));
        }
        require_no_sets_below(&store)
            .map_err(|error| error.downcast().map_or_else(|other| other, |NeedsDecision(text)| wrong_target(text).into()))?;
        let _turn = wait_for_turn(&store, &hello)?;
        Round { args, link, store: &store, catalog: &mut catalog, hello: &hello }.run()?;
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
        std::thread::sleep(LOCK_POLL_INTERVAL);
    }
}

/// Applies the retention rule. Returns what remains.
fn prune(lock: &StateLock<'_>, points: Vec<Point>, keep_days: u32) -> Result<Vec<Point>> {
    let arrivals: Vec<Arrival> =
        points.iter().map(|point| Arrival { time_ms: point.time_ms, epoch: point.manifest.primary.epoch }).collect();
    let mut is_kept = retention::kept(&arrivals, keep_days).into_iter();
    let (kept, expired): (Vec<Point>, Vec<Point>) = points.into_iter().partition(|_| is_kept.next() != Some(false));
    lock.delete(&expired)?;
    Ok(kept)
}

struct Round<'a> {
    args: &'a ReceiveArgs,
    link: &'a Link,
    store: &'a Store,
    catalog: &'a mut Catalog,
    hello: &'a Hello,
}

impl Round<'_> {
    fn run(&mut self) -> Result<()> {
        let hello_ms = now_ms();
        let points = self.admit_sender()?;
        let result = self.receive_point(&points, hello_ms);
        if let Err(error) = &result
            && !error.is::<Refusal>()
            && let Ok(lock) = self.store.lock_state()
        {
            // Monitoring is not worth hiding the first error for.
            let _ = lock.update_status(|status| status.error = Some(one_line(error)));
        }
        result
    }

    /// Returns the recovery points of the set.
    fn admit_sender(&mut self) -> Result<Vec<Point>> {
        let lock = self.store.lock_state()?;
        let points = self.catalog.points(self.store)?;
        let mut state = lock.read_or_create_state(&points, &self.hello.set, &self.hello.primary)?;
        self.judge(&state, &points, self.hello.sequence)?;
        let before = state.clone();
        // A restricted key must not be able to shorten the history.
        let requested_days = self.hello.keep_days.filter(|days| self.args.only.is_none() || *days > state.keep_days);
        state.keep_days = self.args.keep.or(requested_days).unwrap_or(state.keep_days);
        if state != before {
            lock.write_state(&state)?;
        }
        // Only root may be able to, and nobody here would see a warning.
        let _ = register(self.store);
        let points = prune(&lock, points, state.keep_days)?;
        let _ = lock.update_status(|status| {
            status.peer = Some(self.hello.host.clone());
            status.interval_seconds = self.hello.interval_seconds.or(status.interval_seconds);
        });
        Ok(points)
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

    /// Fails if `luna restore` has run in the meantime.
    fn judge_again(&mut self, point: &Point) -> Result<Vec<Point>> {
        let points = self.catalog.points(self.store)?;
        let state = read_state(self.store, &points)?.context("set.json has been deleted")?;
        self.judge(&state, &points, point.manifest.sequence)?;
        let is_newest = points.last().is_none_or(|newest| newest.manifest.order() < point.manifest.order());
        ensure!(is_newest && points.iter().all(|other| other.name() != point.name()), "the recovery point {} is not new", point.name());
        Ok(points)
    }

    fn receive_point(&mut self, points: &[Point], hello_ms: i64) -> Result<()> {
        let staging = Staging::open(self.store)?;
        let is_unfinished = |partial: &PointId| points.iter().all(|point| point.name() != partial.name);
        self.link.send(&Message::Inventory(Inventory {
            points: points[points.len().saturating_sub(MAX_POINTS)..].iter().map(Point::id).collect(),
            partial: staging.checkpoint()?.map(|checkpoint| checkpoint.point).filter(is_unfinished),
            images: points.last().map_or(Vec::new(), |newest| newest.paths().map(String::from).collect()),
        }))?;
        let Message::Begin(begin) = self.link.receive()? else { bail!(unexpected()) };
        let manifest = Manifest::parse(begin.manifest.as_bytes())?;
        ensure!(manifest.primary.is_same(&self.hello.primary), "the recovery point was not taken by the sender");
        let time_ms = manifest.time_ms.max(hello_ms).min(now_ms());
        let mut point = Point { manifest: manifest.into(), text: begin.manifest.into(), time_ms, is_complete: true };
        // A recovery point that is sent again is as old as it was the first time.
        if let Some(checkpoint) = staging.checkpoint()?.filter(|checkpoint| checkpoint.point == point.id()) {
            point.time_ms = checkpoint.time_ms;
        }
        self.judge_again(&point)?;
        self.note_successor()?;

        let mut incoming = staging.begin(self.store, points, &point, begin.bases)?;
        let mut written = incoming.checkpoint.ready.start;
        if let Err(error) = self.receive_data(&point, &mut incoming, &mut written) {
            if error.is::<Broken>() || is_out_of_space(&error) {
                // If this fails, the transfer resumes from an earlier checkpoint.
                let _ = incoming.save_checkpoint(written);
            }
            return Err(error);
        }
        incoming.sync()?;
        let is_first_of_the_day = points.last().is_some_and(|newest| newest.time_ms / DAY_MS != point.time_ms / DAY_MS);
        // Only root can reach the daemon.
        if is_first_of_the_day
            && rustix::process::geteuid().is_root()
            && let Err(error) = incoming.defragment()
        {
            eprintln!("luna: warning: the daily defragmentation of the replica is incomplete: {error:#}");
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
        link.send(&Message::Ready(incoming.checkpoint.ready.clone()))?;
        let mut checkpoint_due = Instant::now() + CHECKPOINT_INTERVAL;
        loop {
            let mut other = None;
            let mut next_write = || {
                let message = link.receive()?;
                transfer.admit(&message)?;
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
                Message::Patch { at, changed, bytes, .. } => incoming.patch(at, &changed, &bytes).map(|()| end),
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
        });
        prune(&lock, points, state.keep_days).map(drop)
    }
}
