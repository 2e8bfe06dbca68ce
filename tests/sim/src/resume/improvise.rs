//! Lets the seed choose the steps of a scene.

use super::finding::Verdict;
use super::hosts::Outage;
use super::request::{Attribute, BLOCK_CELLS, MAX_CELLS, Request, size_in_cells};
use super::scene::Scene;
use fastrand::Rng;
use luna_fs::file::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE};
use std::ops::Range;

const STEPS: usize = 60;
/// Only appends go beyond this, so the other requests often overlap.
const BUSY_CELLS: usize = MAX_CELLS / 2;
/// With so few values, a host often sets the one that an attribute seems to have.
const ATTRIBUTE_VALUES: u8 = 3;

impl Scene<'_> {
    fn rng(&mut self) -> &mut Rng {
        &mut self.hosts.world.rng
    }

    /// Plays random requests and faults on both hosts. In the end, both resume and unmount, and fsck checks the volume.
    pub fn improvise(&mut self) -> Verdict {
        let mut host = 0;
        for _ in 0..STEPS {
            host ^= usize::from(self.rng().u8(..4) == 0);
            match self.hosts.is_down(host) {
                _ if self.is_full => break,
                true => self.step_without_daemon(host)?,
                false => self.step_with_daemon(host)?,
            }
            if self.hosts.is_down(host) && !self.hosts.is_down(1 - host) && self.rng().bool() {
                self.check(1 - host)?;
            }
        }
        (0..2).try_for_each(|host| if self.hosts.is_down(host) { self.come_back(host) } else { self.check(host) })?;
        (0..2).try_for_each(|host| self.close(host))?;
        self.hosts.unmount_and_check()
    }

    /// Makes a few random requests on one host.
    pub fn work(&mut self, host: usize) -> Verdict {
        (0..self.rng().u8(1..8)).try_for_each(|_| self.draw_request(host).and_then(|request| self.request(host, &request)))
    }

    fn step_without_daemon(&mut self, host: usize) -> Verdict {
        match self.rng().u8(..20) {
            0 if !self.hosts.is_down(1 - host) => self.fill_volume(1 - host).and_then(|()| self.come_back(host)),
            1..7 => {
                let lun_requests = self.rng().u64(..16);
                self.crash_in_redo(host, lun_requests)
            }
            _ => self.come_back(host),
        }
    }

    fn step_with_daemon(&mut self, host: usize) -> Verdict {
        match self.rng().u8(..29) {
            0 | 1 => self.crash(host),
            2 => self.take_snapshot(host),
            3 => self.roll_back(host),
            4 if self.rng().bool() => self.close(host).and_then(|()| self.hosts.run(host, |fs| fs.volume.checkpoint())),
            4 | 5 => self.begin_close(host),
            6 => self.sync_journal(host),
            7 => {
                let request = self.draw_request(host)?;
                let lun_requests = self.rng().u64(..4);
                self.hosts.doom(host, lun_requests);
                self.request(host, &request)?;
                self.crash(host)
            }
            8 if self.hosts.serving().len() > 1 => {
                let request = self.draw_request(host)?;
                let outage = if self.rng().bool() { Outage::Hang } else { Outage::NoPaths };
                self.evict(host, outage, &request)
            }
            9..12 => self.unpack(host),
            _ => self.draw_request(host).and_then(|request| self.request(host, &request)),
        }
    }

    /// Appends and sets attributes as `tar x` does. Single random requests rarely leave several appends in the buffer until a crash.
    fn unpack(&mut self, host: usize) -> Verdict {
        self.begin_close(host)?;
        self.request(host, &Request::Open(0))?;
        for _ in 0..self.rng().u8(2..10) {
            match self.rng().usize(..10) {
                choice @ 0..3 => {
                    let value = self.rng().u8(..ATTRIBUTE_VALUES);
                    self.request(host, &Request::Set(Attribute::ALL[choice], value))?;
                }
                3 => self.sync_journal(host)?,
                _ => self.draw_append(host, 1).and_then(|request| self.request(host, &request))?,
            }
        }
        if self.rng().bool() {
            self.begin_close(host)?;
        }
        if self.rng().bool() { self.crash(host) } else { Ok(()) }
    }

    fn next_value(&mut self) -> u8 {
        self.last_value = self.last_value % u8::MAX + 1;
        self.last_value
    }

    fn draw_range(&mut self, is_direct: bool) -> Range<usize> {
        let alignment = match self.rng().u8(..4) {
            0 => BLOCK_CELLS / 2,
            1 if !is_direct => 1,
            _ => BLOCK_CELLS,
        };
        let start = self.rng().usize(..BUSY_CELLS / alignment) * alignment;
        start..self.rng().usize(start + 1..=BUSY_CELLS).next_multiple_of(alignment)
    }

    fn draw_request(&mut self, host: usize) -> Verdict<Request> {
        let flags = self.applications[host].flags;
        let range = self.draw_range(flags == libc::O_DIRECT);
        Ok(match self.rng().u8(..20) {
            choice @ 0..3 => Request::Set(Attribute::ALL[usize::from(choice)], self.rng().u8(..ATTRIBUTE_VALUES)),
            _ if self.applications[host].handle.is_none() => {
                Request::Open([libc::O_DIRECT, libc::O_DIRECT, libc::O_APPEND, 0][self.rng().usize(..4)])
            }
            3 => Request::Zero(range, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE),
            4 => Request::Zero(range, FALLOC_ZERO_RANGE),
            5 => Request::Truncate(range.start),
            6 | 7 => Request::Sync,
            8 | 9 if self.applications[host].has_lock => Request::Unlock,
            8 | 9 => Request::Lock,
            19 if flags == libc::O_DIRECT => Request::Read,
            10..17 if flags == 0 => self.draw_append(host, 2)?,
            _ if flags == libc::O_APPEND => self.draw_append(host, 0)?,
            _ => Request::Write(range, self.next_value()),
        })
    }

    /// A write at the end of the file, which may also replace its last cells.
    fn draw_append(&mut self, host: usize, max_overlap_cells: usize) -> Verdict<Request> {
        let image = self.image;
        let size = self.hosts.run(host, move |fs| size_in_cells(fs, image))?;
        let start = size.saturating_sub(self.rng().usize(..=max_overlap_cells));
        let end = start + self.rng().usize(1..2 * BLOCK_CELLS);
        Ok(if end <= MAX_CELLS { Request::Write(start..end, self.next_value()) } else { Request::Truncate(0) })
    }
}
