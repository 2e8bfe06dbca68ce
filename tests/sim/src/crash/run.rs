//! Runs one workload with the production code on a recorded LUN, and notes when which operation was guaranteed to be durable.
//!
//! Invariant: the same workload and crash point give the same tape.

use super::base::Base;
use super::hosts::Hosts;
use super::image::Image;
use super::model::{Done, Id, Known, Model, Story};
use super::tape::{Event, Fate};
use super::work::{self, Op, Step, Sync};
use crate::Broken;
use std::sync::Arc;

/// The host that crashes, the number of the change at which it crashes, and what happens to this change.
pub(super) type CrashPoint = (usize, usize, Fate);

/// A recorded workload.
pub(super) struct Run {
    pub(super) hosts: Arc<Hosts>,
    pub(super) start: Image,
    pub(super) tape: Vec<Event>,
    /// What was known, from this number of events on.
    pub(super) marks: Vec<(usize, Known)>,
    pub(super) story: Story,
    /// Number of events before the one in which a host crashed.
    pub(super) died: Option<usize>,
}

impl Run {
    /// What was known after `events` events.
    pub(super) fn known(&self, events: usize) -> &Known {
        let n = self.marks.partition_point(|(at, _)| *at <= events);
        &self.marks[n - 1].1
    }
}

/// Why there is no tape.
#[derive(Debug)]
pub(super) enum RecordError {
    /// The volume was full.
    NoSpace,
    /// An error that must not happen.
    Wrong(String),
}

impl From<String> for RecordError {
    fn from(what: String) -> Self {
        Self::Wrong(what)
    }
}

struct Recorder {
    run: Run,
    model: Model,
    known: Known,
    death: Option<CrashPoint>,
    broken: Option<Broken>,
}

/// Whether the model accepts all operations.
pub(super) fn is_valid(base: &Model, steps: &[Step]) -> bool {
    let mut m = base.clone();
    steps.iter().enumerate().all(|(i, s)| m.perform(s.op, 0, 1000 + i).is_some())
}

/// Runs and records a workload.
pub(super) fn record(
    base: &Base,
    steps: &[Step],
    many: usize,
    death: Option<CrashPoint>,
    broken: Option<Broken>,
) -> Result<Run, RecordError> {
    let hosts = Hosts::mount(base.image.clone(), base.sb, many, broken)?;
    if base.attach {
        hosts.attach()?;
    }
    let start = hosts.image();
    hosts.lun.lock().tape.clear();
    (0..many).for_each(|h| hosts.host(h).tape_disk.changes.lock().clear());
    if let Some((h, n, fate)) = death {
        *hosts.host(h).tape_disk.crash_at.lock() = Some((n, fate));
    }
    let story = Story { base: base.model.clone(), done: Vec::new() };
    let run = Run { hosts, start, tape: Vec::new(), marks: Vec::new(), story, died: None };
    let mut r = Recorder { run, model: base.model.clone(), known: Known::default(), death, broken };
    r.mark();
    for (i, s) in steps.iter().enumerate() {
        r.step(i, *s)?;
    }
    for h in 0..many {
        r.write_back_all(h)?;
    }
    if death.is_none() {
        (0..many).try_for_each(|h| r.run.hosts.unmount(h))?;
    }
    r.run.tape = r.run.hosts.lun.lock().tape.clone();
    Ok(r.run)
}

impl Recorder {
    fn mark(&mut self) {
        let at = self.run.hosts.lun.lock().tape.len();
        self.run.marks.push((at, self.known.clone()));
    }

    fn note_death(&mut self) {
        if let Some((h, ..)) = self.death {
            self.run.died = *self.run.hosts.host(h).tape_disk.died.lock();
        }
    }

    fn step(&mut self, i: usize, s: Step) -> Result<(), RecordError> {
        if self.run.hosts.has_crashed(s.host) {
            return Ok(());
        }
        let dead_before = self.run.died.is_some();
        let tag = 100 + i as u32;
        let target = self.model.find(s.op.about());
        let before = self.model.clone();
        let touched = self.model.perform(s.op, tag, 1000 + i).unwrap_or_default();
        let target = target.filter(|t| touched.contains(t)).or_else(|| self.model.find(s.op.about()));
        let (changes_metadata, size) = (!self.model.has_equal_metadata(&before), target.and_then(|t| before.size(t)));
        let touched = touched.into_iter().collect();
        self.run.story.done.push(Done { host: s.host, op: s.op, tag, touched, target, changes_metadata, size, alone: dead_before });
        self.known.begun += 1;
        self.mark();
        let guest = self.run.hosts.host(s.host).guest();
        let got = self.run.hosts.run_on(s.host, |fs| guest.map_or_else(|| work::perform(fs, s.op, tag), |g| g.perform(s.op, tag)))?;
        let death = self.death.is_some_and(|(h, ..)| self.run.hosts.has_crashed(h));
        self.note_death();
        match got {
            None => return Ok(()),
            Some(Err(e)) if e.errno() == libc::ENOSPC => return Err(RecordError::NoSpace),
            Some(Err(_)) if death || dead_before => {
                // The object may have been lost with the other host. Then this operation never began.
                self.run.story.done.pop();
                self.known.begun -= 1;
                self.run.marks.iter_mut().for_each(|(_, known)| known.begun = known.begun.min(self.known.begun));
                self.mark();
                return Ok(());
            }
            Some(Err(e)) => return Err(RecordError::Wrong(format!("{:?} failed: {e}", s.op))),
            Some(Ok(())) => {}
        }
        if death && let Some(d) = self.run.story.done.last_mut() {
            d.alone = true;
        }
        let n = self.run.story.done.len() - 1;
        self.note_completion(n);
        self.sync(n, s)
    }

    /// Notes what the completion of an operation guarantees without a sync.
    fn note_completion(&mut self, n: usize) {
        let d = self.run.story.done[n].clone();
        if let (Op::Dsync(_, at, len), Some(id)) = (d.op, d.target) {
            self.known.ranges.push((id, at, at + len as u64, n + 1));
            self.known.synced.insert(n);
            // The bytes can only be found if the file survives, with a size that includes them.
            let (host, alone, end) = (d.host, self.run.died.is_some(), at as usize + len);
            let needed = |d: &Done| d.size.is_none_or(|before| before < end);
            self.require(|_, d| d.target == Some(id) && needed(d) && (!alone || d.host == host));
        }
        if let (true, Some(id), host) = (d.op.is_copy(), d.target, d.host) {
            self.note_sync(n, host, Some(id));
        }
        self.mark();
    }

    fn require(&mut self, which: impl Fn(usize, &Done) -> bool) {
        // Changes of bytes only are not in a journal. They are judged by the versions of the bytes.
        let all = self.run.story.done.iter().enumerate().filter(|(i, d)| d.changes_metadata && which(*i, d)).map(|(i, _)| i);
        self.known.must_survive.extend(all);
    }

    /// Like [`Self::require`], and their bytes are durable too.
    fn require_with_bytes(&mut self, which: impl Fn(usize, &Done) -> bool) {
        self.known.synced.extend(self.run.story.done.iter().enumerate().filter(|(i, d)| which(*i, d)).map(|(i, _)| i));
        self.require(which);
    }

    /// The guest on `host` flushes its device. That covers the writes to this device, and nothing else.
    fn flush(&mut self, host: usize) -> Result<(), RecordError> {
        let guest = self.run.hosts.host(host).guest().ok_or_else(|| "the disk is not attached".to_owned())?;
        let got = self.run.hosts.run_on(host, |_| guest.flush())?;
        self.note_death();
        if got.transpose().map_err(|e| format!("a flush failed: {e}"))?.is_none() {
            return Ok(());
        }
        for (i, d) in self.run.story.done.iter().enumerate().filter(|(_, d)| d.host == host) {
            if let (Op::GuestWrite(at, len) | Op::GuestZero(at, len), Some(id)) = (d.op, d.target) {
                self.known.synced.insert(i);
                self.known.ranges.push((id, at, at + len as u64, i + 1));
            }
        }
        self.mark();
        Ok(())
    }

    fn sync(&mut self, n: usize, s: Step) -> Result<(), RecordError> {
        if s.sync == Sync::None || self.run.hosts.has_crashed(s.sync_host) {
            return Ok(());
        }
        if s.sync == Sync::Flush {
            return self.flush(s.sync_host);
        }
        let object = match s.sync {
            Sync::File => self.model.find(s.op.about()),
            Sync::Dir => self.model.find(work::split(s.op.about()).0),
            _ => None,
        };
        let got = match self.broken {
            Some(Broken::SyncsInWordsOnly) => Some(Ok(true)),
            _ => self.run.hosts.run_on(s.sync_host, |fs| work::sync(fs, s.op, s.sync))?,
        };
        self.note_death();
        match got {
            None | Some(Ok(false)) => return Ok(()),
            Some(Err(_)) if self.run.died.is_some() => return Ok(()),
            Some(Err(e)) => return Err(RecordError::Wrong(format!("{:?} after {:?} failed: {e}", s.sync, s.op))),
            // The object was removed, but exists again because the removal was lost with the other host. So this sync guarantees
            // nothing else.
            Some(Ok(true)) if object.is_none() && matches!(s.sync, Sync::File | Sync::Dir) => return Ok(()),
            Some(Ok(true)) => {}
        }
        self.note_sync(n, s.sync_host, object);
        self.mark();
        Ok(())
    }

    /// A host has made an object durable, or everything, after operation `n`.
    fn note_sync(&mut self, n: usize, host: usize, object: Option<Id>) {
        let alone = self.run.died.is_some();
        match object {
            Some(id) if !alone => {
                self.known.bytes.insert(id, n + 1);
                self.require_with_bytes(|_, d| d.touched.contains(&id));
            }
            // Changes by a crashed host may be lost. A sync of everything covers only the changes of its own host.
            _ => {
                let mine = |d: &Done| d.host == host && object.is_none_or(|o| d.touched.contains(&o));
                let files: Vec<(Id, usize)> =
                    self.run.story.done.iter().enumerate().filter(|(_, d)| mine(d)).filter_map(|(i, d)| Some((d.target?, i + 1))).collect();
                self.known.bytes.extend(files);
                self.require_with_bytes(|_, d| mine(d));
            }
        }
    }

    /// Writes back all metadata of a host, as the background thread does.
    fn write_back_all(&mut self, h: usize) -> Result<(), RecordError> {
        if self.run.hosts.has_crashed(h) {
            return Ok(());
        }
        let got = self.run.hosts.run_on(h, |fs| {
            fs.volume.sync_all()?;
            fs.volume.reclaim(None)?;
            fs.volume.discard_backlog()?;
            fs.volume.checkpoint()
        })?;
        self.note_death();
        match got {
            Some(Err(e)) => Err(RecordError::Wrong(format!("write-back failed: {e}"))),
            _ => Ok(()),
        }
    }
}
