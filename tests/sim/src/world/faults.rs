//! Fault injection during the first phase of a run, and its end.
//!
//! Every fault except a crash or a power failure ends by itself after a while; [`World::heal_all`] ends all of them. Any number of hosts
//! may be down at once, also all.

use super::World;
use super::event::{Fallible, WorldEvent};

impl World {
    pub(crate) fn inject_fault(&mut self) -> Fallible {
        if !self.faults_enabled {
            return Ok(());
        }
        let next = if self.setup.calm { self.rng.u64(30_000..690_000) } else { self.rng.u64(50..1500) };
        self.at(next, WorldEvent::Fault);
        self.report.faults += 1;
        let n = self.hosts.len();
        let (i, j) = (self.rng.usize(0..n), self.rng.usize(0..n));
        if self.fs.is_some() && self.rng.u8(0..2) == 0 {
            return self.fs_fault(i);
        }
        match self.rng.u8(0..10) {
            0 => self.kill(i),
            1 => self.cut_power(i),
            2 | 3 => self.stop(i),
            4 | 5 => self.cut(i, j),
            6 => {
                self.log_event(format!("all connections of host {i} are reset"));
                self.reset_all_of(i);
            }
            7 => {
                // One part of the cluster has no network connection to the other part.
                let all: Vec<(usize, usize)> = (0..=i).flat_map(|a| (i + 1..n).map(move |b| (a, b))).collect();
                all.into_iter().for_each(|(a, b)| self.cut(a, b));
            }
            8 => {
                self.log_event("the LUN becomes slow and unreliable".to_owned());
                self.lun.calm = false;
                let late = self.rng.u64(200..4000);
                self.at(self.paced(late), WorldEvent::CalmLun);
            }
            _ => return self.leave_cluster(i),
        }
        Ok(())
    }

    /// Stops a host (SIGSTOP) for less or more than the lease.
    fn stop(&mut self, i: usize) {
        let ms = if self.rng.bool() { self.rng.u64(10..600) } else { self.rng.u64(600..4000) };
        let ms = self.paced(ms);
        self.log_event(format!("host {i} is stopped for {ms} ms"));
        let h = &mut self.hosts[i];
        h.stopped_until = h.stopped_until.max(self.now + ms);
        let late = h.stopped_until - self.now;
        self.at(late, WorldEvent::Wake { host: i });
    }

    fn cut(&mut self, i: usize, j: usize) {
        if i == j {
            return;
        }
        self.net.cut(i, j);
        // Sometimes both ends get a reset at once; sometimes only the silence shows that the connection is lost.
        if self.rng.bool() {
            self.net.between(i, j).into_iter().for_each(|c| self.reset(c));
        }
        let late = self.rng.u64(100..6000);
        let late = self.paced(late);
        self.log_event(format!("hosts {i} and {j} are disconnected for {late} ms"));
        self.at(late, WorldEvent::Heal { pair: (i, j) });
    }

    /// Ends all faults. Crashed hosts start again by themselves.
    pub(crate) fn heal_all(&mut self) {
        self.faults_enabled = false;
        self.net.heal(None);
        self.lun.calm = true;
        for host in 0..self.hosts.len() {
            self.hosts[host].stopped_until = self.now;
            self.hosts[host].away_until = 0;
            self.fs_end_faults(host);
            self.at(0, WorldEvent::Wake { host });
        }
        self.log_event("all faults have ended".to_owned());
    }
}
