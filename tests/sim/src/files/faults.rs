//! The faults that only a simulation of files has: no path to the LUN, a crash in a request, a target that fails or loses power.

use crate::Broken;
use crate::world::World;
use crate::world::event::Fallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl World {
    /// The target fails, but does not stop: it refuses to fence for a while, or it loses what was not flushed.
    fn target_fault(&mut self, i: usize) {
        if self.rng.bool() {
            let (ms, is_busy) = (self.rng.u64(200..6000), self.rng.bool());
            self.log_event(format!("the target refuses to fence for {ms} ms (busy: {is_busy})"));
            let until = self.now + ms;
            self.fs.iter_mut().for_each(|f| (f.refuses_until, f.is_busy) = (until.max(f.refuses_until), is_busy));
            // a host fails in one of its next requests, which the target then holds
            if let Some(s) = self.host_fs(i).filter(|_| is_busy) {
                s.disk.die_in.store(1, Ordering::Relaxed);
            }
            return;
        }
        let Some(f) = &mut self.fs else { return };
        f.oracle.data.power_cut();
        let lost = f.medium.lock().lose_cache(&mut self.rng);
        self.log_event(format!("the target loses its write cache, {lost} blocks"));
        let one = (self.setup.broken == Some(Broken::TellsOneHostOfLostWrites)).then(|| self.rng.usize(0..self.hosts.len()));
        for j in (0..self.hosts.len()).filter(|j| one.is_none_or(|one| one == *j)) {
            if let Some(s) = self.host_fs(j) {
                s.disk.has_lost_writes.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Injects a fault that only this simulation has: no path to the LUN, a crash in a later request, a power failure of the target.
    pub(crate) fn fs_fault(&mut self, i: usize) -> Fallible {
        if self.setup.target && self.rng.u8(0..3) == 0 {
            self.target_fault(i);
            return Ok(());
        }
        match self.rng.u8(0..12) {
            0..4 => {
                let ms = if self.rng.bool() { self.rng.u64(50..500) } else { self.rng.u64(500..3000) };
                // Sometimes only the heartbeats fail, and the network connections are lost too.
                let beats_only = self.rng.bool();
                self.log_event(format!("host {i} has no path to the LUN for {ms} ms (heartbeats only: {beats_only})"));
                let until = self.now + ms;
                self.hosts[i].away_until = until;
                if beats_only && self.rng.bool() {
                    self.reset_all_of(i);
                }
                if !beats_only {
                    self.fs_cut_off(i, until);
                }
            }
            4 | 5 => {
                self.log_event("the target loses power".to_owned());
                let Some(f) = &mut self.fs else { return Ok(()) };
                f.power += 1;
                f.stats.power_cuts += 1;
                f.oracle.data.power_cut();
                let mut m = f.medium.lock();
                if self.setup.at_once > 1 {
                    m.drain(|_| true, &mut self.rng);
                }
                let lost = m.power_cut(&mut self.rng);
                drop(m);
                self.log_event(format!("{lost} blocks were not flushed"));
                (0..self.hosts.len()).for_each(|j| self.kill(j));
            }
            _ => {
                let soon = self.rng.u64(0..60);
                if let Some(s) = self.host_fs(i) {
                    s.disk.die_in.store(soon, Ordering::Relaxed);
                }
            }
        }
        Ok(())
    }

    /// Host `i` has no path to the LUN until then. Its writes in flight reach the disk or are lost. If requests overlap, all replies
    /// are lost.
    pub(crate) fn fs_cut_off(&mut self, i: usize, until: u64) {
        let life = self.hosts[i].life;
        let Some(disk) = self.host_fs(i).map(|s| Arc::clone(&s.disk)) else { return };
        disk.unreachable_until.store(until, Ordering::Relaxed);
        if disk.overlaps()
            && let Some(f) = &self.fs
        {
            disk.disconnects.fetch_add(1, Ordering::Relaxed);
            f.medium.lock().drain(|flight| flight.from == (i, life), &mut self.rng);
        }
    }

    /// Ends the faults of this simulation on host `i`.
    pub(crate) fn fs_end_faults(&mut self, i: usize) {
        if let Some(s) = self.host_fs(i) {
            s.disk.die_in.store(u64::MAX, Ordering::Relaxed);
            s.disk.unreachable_until.store(0, Ordering::Relaxed);
        }
    }
}
