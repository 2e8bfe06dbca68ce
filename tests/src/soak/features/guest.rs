//! A guest that reads, writes, discards and flushes an image from several threads, while something else happens to the image.
//!
//! Invariant: each thread has its own stripes of the image, so it knows what each of its reads must return. It stops at its first error.

use super::content::{self, BLOCK_SECTORS, MIB_SECTORS, Stamp, offset_of};
use super::history::{History, NEVER, Time, Write, tick};
use crate::{Result, io::direct};
use anyhow::{anyhow, ensure};
use fastrand::Rng;
use rustix::fs::{FallocateFlags, fallocate};
use std::{
    fs::File,
    ops::Range,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    sync::mpsc,
    time::Duration,
};

const THREADS: usize = 4;
const STRIPE_SECTORS: usize = 16 * BLOCK_SECTORS;
/// Guests use only the start of an image, which limits the space that one operation can take.
pub(super) const ACTIVE_SECTORS: usize = 4 * MIB_SECTORS;
/// Each thread completes this many requests before the operation begins.
const WARM_UP_REQUESTS: u64 = 12;

/// What happened during one operation.
pub(super) struct Observed<T> {
    pub(super) result: T,
    pub(super) period: Range<Time>,
    pub(super) history: History,
    pub(super) errors: Vec<std::io::Error>,
}

struct Thread<'a> {
    file: &'a File,
    number: usize,
    rng: Rng,
    content: Vec<Stamp>,
    writes: Vec<Write>,
    flushed: Time,
}

impl Thread<'_> {
    fn choose_sectors(&mut self) -> Range<usize> {
        let stripe = (self.rng.usize(..ACTIVE_SECTORS / STRIPE_SECTORS / THREADS) * THREADS + self.number) * STRIPE_SECTORS;
        let unit = if self.rng.u8(..8) == 0 { 1 } else { BLOCK_SECTORS };
        let start = stripe + self.rng.usize(..STRIPE_SECTORS / unit) * unit;
        let units = if self.rng.u8(..4) == 0 { self.rng.usize(2..=16) } else { 1 };
        start..(start + units * unit).min(stripe + STRIPE_SECTORS)
    }

    fn change(&mut self, sectors: Range<usize>, zeroing: Option<FallocateFlags>) -> Result {
        let start = tick();
        let stamp = if zeroing.is_some() { 0 } else { start };
        let result = match zeroing {
            Some(flags) => fallocate(self.file, flags, offset_of(sectors.start), offset_of(sectors.len())).map_err(Into::into),
            None => content::write(self.file, sectors.clone(), stamp),
        };
        let end = if result.is_ok() { tick() } else { NEVER };
        self.content[sectors.clone()].fill(stamp);
        self.writes.push(Write { sectors, stamp, time: start..end });
        Ok(result?)
    }

    fn request(&mut self) -> Result {
        let sectors = self.choose_sectors();
        match self.rng.u8(..30) {
            0 => {
                let start = tick();
                self.file.sync_data()?;
                self.flushed = start;
            }
            1 => self.change(sectors, Some(FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE))?,
            2 => self.change(sectors, Some(FallocateFlags::ZERO_RANGE))?,
            3..8 => {
                let found = content::read(self.file, sectors.clone())?;
                ensure!(found == self.content[sectors.clone()], "a guest has read the stamps {found:?} from the sectors {sectors:?}");
            }
            _ => self.change(sectors, None)?,
        }
        Ok(())
    }

    fn work(&mut self, warming_up: mpsc::Sender<()>, stop: &AtomicBool) -> Result {
        (0..WARM_UP_REQUESTS).try_for_each(|_| self.request())?;
        drop(warming_up);
        // The pauses grow, so that a long operation does not see the whole image rewritten.
        let mut pause = Duration::ZERO;
        while !stop.load(Ordering::SeqCst) {
            std::thread::sleep(pause);
            pause += Duration::from_micros(500);
            self.request()?;
        }
        Ok(())
    }
}

/// Runs `operation` while a guest uses the image, whose content is `initial`. Wrong data is an error; failed requests are only reported.
pub(super) fn run_during<T>(image: &Path, initial: &[Stamp], rng: &mut Rng, operation: impl FnOnce() -> Result<T>) -> Result<Observed<T>> {
    let file = &direct(image)?;
    let new_thread = |number| Thread { file, number, rng: rng.fork(), content: initial.to_vec(), writes: Vec::new(), flushed: 0 };
    let mut threads: Vec<Thread<'_>> = (0..THREADS).map(new_thread).collect();
    let stop = &AtomicBool::new(false);
    let mut errors = Vec::new();
    let (result, period) = std::thread::scope(|scope| -> Result<_> {
        let (warming_up, all_warm) = mpsc::channel();
        let jobs = threads.iter_mut().zip(std::iter::repeat(warming_up));
        let running: Vec<_> = jobs.map(|(thread, warming_up)| scope.spawn(move || thread.work(warming_up, stop))).collect();
        // This returns when every thread has dropped its sender.
        let _ = all_warm.recv();
        let start = tick();
        let result = operation();
        let period = start..tick();
        stop.store(true, Ordering::SeqCst);
        for thread in running {
            if let Err(error) = thread.join().map_err(|_| anyhow!("a guest has panicked"))? {
                errors.push(error.downcast()?);
            }
        }
        Ok((result?, period))
    })?;
    let flushed = threads.iter().map(|thread| thread.flushed).max().unwrap_or(0);
    let writes = threads.into_iter().flat_map(|thread| thread.writes).collect();
    Ok(Observed { result, period, history: History { initial: initial.to_vec(), writes, flushed }, errors })
}
