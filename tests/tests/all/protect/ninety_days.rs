//! Up to ninety days in which VMs and their surroundings change. `LUNA_SEED` chooses another history.
//!
//! Invariant: whenever Luna calls a VM protected, its backup and its replica open in QEMU and equal the source. Guests write only just before
//! the jobs are due, so this holds both after the jobs and after each change.

use super::lab::{DISK_BYTES, Lab, compare, scribble, text};
use anyhow::{Context, ensure};
use fastrand::Rng;
use luna_tests::{Result, tool};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

const RUN: &str = "protect VOLUME --run";
const IDS: [u64; 3] = [100, 101, 102];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Create,
    Clone,
    Overlay,
    OverlayOnOtherVm,
    Rename,
    MoveAway,
    Destroy,
    FullShare,
    MissingShare,
    ClockJump,
    HostDies,
    InterruptedRestore,
    Nothing,
}

const EVENTS: [Event; 13] = {
    use Event::*;
    [
        Create,
        Clone,
        Overlay,
        OverlayOnOtherVm,
        Rename,
        MoveAway,
        Destroy,
        FullShare,
        MissingShare,
        ClockJump,
        HostDies,
        InterruptedRestore,
        Nothing,
    ]
};

struct History {
    lab: Lab,
    rng: Rng,
    /// The images of each VM. Its guest writes to the last one.
    vms: BTreeMap<u64, Vec<String>>,
    restores: usize,
}

impl History {
    fn let_guests_write(&mut self) -> Result {
        for disk in self.vms.values().filter_map(|disks| disks.last()) {
            let offset = self.rng.u64(..DISK_BYTES / 4096) * 4096;
            if disk.ends_with(".raw") {
                scribble(&self.lab.path(disk), offset, 4096, self.rng.u64(..))?;
            } else {
                tool("qemu-io", &["-c", &format!("write -P {} {offset} 4k", self.rng.u8(..)), &text(self.lab.path(disk))])?;
            }
        }
        Ok(())
    }

    fn destroy(&mut self, id: u64) -> Result {
        self.vms.remove(&id);
        let directory = self.lab.path(format!("images/{id}"));
        if directory.exists() {
            fs::remove_dir_all(directory)?;
        }
        Ok(())
    }

    /// A VM with the ID of a destroyed one, or in place of an existing one.
    fn replace(&mut self, id: u64, disk: &str) -> Result<String> {
        self.destroy(id)?;
        fs::create_dir(self.lab.path(format!("images/{id}")))?;
        fs::write(self.lab.path(format!("images/{id}/{id}.conf")), "memory: 2048\n")?;
        let disk = format!("images/{id}/{disk}");
        self.vms.insert(id, vec![disk.clone()]);
        Ok(disk)
    }

    fn change_vms(&mut self, event: Event) -> Result {
        let id = self.rng.choice(self.vms.keys().copied()).context("no VM")?;
        let other_id = self.rng.choice(IDS.iter().filter(|other| **other != id).collect::<Vec<_>>()).copied().context("no ID")?;
        let top = self.vms[&id].last().context("no disk")?.clone();
        let format = top.rsplit('.').next().unwrap_or_default();
        let fresh = format!("day{}", self.lab.day.get());
        match event {
            Event::Create => self.replace(other_id, "disk.raw").and_then(|_| self.lab.new_vm(other_id)).map(drop)?,
            Event::Clone => {
                let source = self.vms[&id][0].clone();
                let clone = self.replace(other_id, source.rsplit('/').next().unwrap_or_default())?;
                self.lab.ok(&format!("clone VOLUME/{source} VOLUME/{clone}"))?;
            }
            Event::Overlay => {
                let overlay = format!("images/{id}/{fresh}.qcow2");
                self.lab
                    .qemu_img(&format!("create -f qcow2 -F {format} -b {} VOLUME/{overlay}", top.rsplit('/').next().unwrap_or_default()))?;
                self.vms.entry(id).or_default().push(overlay);
            }
            Event::OverlayOnOtherVm => {
                let overlay = self.replace(other_id, &format!("{fresh}.qcow2"))?;
                self.lab.qemu_img(&format!("create -f qcow2 -F {format} -b ../../{top} VOLUME/{overlay}"))?;
            }
            Event::Rename => {
                let renamed = format!("images/{id}/{fresh}.{format}");
                fs::rename(self.lab.path(&top), self.lab.path(&renamed))?;
                *self.vms.get_mut(&id).and_then(|disks| disks.last_mut()).context("no disk")? = renamed;
            }
            Event::MoveAway => {
                fs::rename(self.lab.path(&top), self.lab.path(format!("{fresh}.{format}")))?;
                self.vms.entry(id).or_default().pop();
                self.vms.retain(|_, disks| !disks.is_empty());
            }
            Event::Destroy => self.destroy(id)?,
            Event::InterruptedRestore => self.restore_with_interruption()?,
            _ => return Ok(()),
        }
        self.check().map(drop)
    }

    /// A VM gets a second disk, and loses both. Its restore is killed between the two, and the jobs run before it is repeated.
    fn restore_with_interruption(&mut self) -> Result {
        let id = IDS[self.rng.usize(..IDS.len())];
        let disks = [self.replace(id, "disk.raw")?, format!("images/{id}/second.raw")];
        self.vms.insert(id, disks.to_vec());
        let lab = &self.lab;
        disks.iter().try_for_each(|disk| scribble(&lab.path(disk), 0, DISK_BYTES, self.rng.u64(..)))?;
        let read_disks = || disks.iter().map(|disk| fs::read(lab.path(disk))).collect::<std::io::Result<Vec<_>>>();
        let content = read_disks()?;
        lab.run("protect VOLUME --now")?;
        fs::remove_file(lab.path(&disks[0]))?;
        scribble(&lab.path(&disks[1]), 0, DISK_BYTES, self.rng.u64(..))?;
        let restore = format!("backup restore SHARE VOLUME/images/{id} --replace");
        let killed = lab.run_until_renamed_to(&restore, &lab.path(&disks[0]))?;
        ensure!(killed.code != 0 && lab.path(&disks[0]).exists(), "the restore was not interrupted halfway: {killed:?}");
        lab.fails(&format!("protect VOLUME/images/{id} --now"), "its restore has not finished")?;
        lab.ok(&restore)?;
        ensure!(read_disks()? == content, "the repeated restore has brought other content");
        lab.run(RUN).map(drop)
    }

    /// Another volume has a VM with the same path on the same share. Returns how many backups that has.
    fn back_up_neighbor(&self) -> Result<usize> {
        let backups = self
            .lab
            .json("backup run REMOTE/images --to SHARE --full --keep 365")
            .and_then(|_| self.lab.json("backup list SHARE --volume REMOTE"))?;
        Ok(backups.as_array().map_or(0, Vec::len))
    }

    /// The administrator destroys the VMs that have lost their backing files.
    fn clean_up(&mut self) -> Result {
        let is_broken =
            |lab: &Lab, disk: &String| disk.ends_with(".qcow2") && lab.qemu_img(&format!("info --backing-chain VOLUME/{disk}")).is_err();
        while let Some(id) = self.vms.iter().find(|(_, disks)| disks.iter().any(|disk| is_broken(&self.lab, disk))).map(|(id, _)| *id) {
            self.destroy(id)?;
        }
        if self.vms.is_empty() {
            self.replace(IDS[0], "disk.raw")?;
            self.lab.new_vm(IDS[0])?;
        }
        Ok(())
    }

    fn run_jobs(&mut self, event: Event) -> Result {
        match event {
            Event::FullShare => self.lab.limit_share(0)?,
            Event::ClockJump => self.lab.day.update(|day| day + if self.rng.bool() { 400 } else { -400 }),
            Event::MissingShare => return self.lab.without_share(|| self.lab.fails(RUN, "not mounted")),
            Event::HostDies => {
                let host = self.lab.host.get();
                let pid = self.lab.cluster.daemon_pid(host)?.to_string();
                let delay = Duration::from_millis(self.rng.u64(50..500));
                let killer = std::thread::spawn(move || {
                    std::thread::sleep(delay);
                    tool("kill", &["-KILL", &pid])
                });
                self.lab.run(RUN)?;
                killer.join().ok().context("the thread has panicked")??;
                self.lab.cluster.remount(host)?;
                self.lab.host.set(1 - host);
            }
            _ => {}
        }
        self.lab.run(RUN)?;
        if event == Event::FullShare { self.lab.limit_share(256 << 20) } else { Ok(()) }
    }

    /// Returns how many VMs are protected.
    fn check(&mut self) -> Result<usize> {
        let lab = &self.lab;
        let protected: Vec<u64> = lab.states()?.iter().filter_map(|state| state.strip_suffix(" protected")?.parse().ok()).collect();
        if protected.is_empty() {
            return Ok(0);
        }
        // This fails for the other VMs.
        let failover = lab.run("replica test REMOTE/replica --into REMOTE/test")?;
        let replica = lab.expand("REMOTE/test");
        let restored = lab.cluster.dir.join("restored");
        for id in &protected {
            lab.ok(&format!("backup restore SHARE {id} --volume VOLUME --into {}", text(&restored)))?;
            for disk in self.vms.get(id).context("a VM that does not exist is protected")? {
                compare(&restored.join(disk), &lab.path(disk)).context("the backup")?;
                compare(&Path::new(&replica).join(disk), &lab.path(disk)).with_context(|| format!("the replica: {failover:?}"))?;
            }
            fs::remove_dir_all(&restored)?;
        }
        fs::remove_dir_all(replica)?;
        self.restores += protected.len();
        Ok(protected.len())
    }

    fn live_for_a_day(&mut self, day: i64, event: Event) -> Result {
        self.lab.day.set(day);
        self.lab.host.set(self.rng.usize(..2));
        self.clean_up()?;
        self.let_guests_write()?;
        self.run_jobs(event)?;
        if event == Event::Nothing {
            self.lab.ok("protect VOLUME --forget")?;
            // The first copy of an overlay may have come before that of its backing file.
            self.lab.ok("protect VOLUME --now")?;
        }
        let protected = self.check()?;
        ensure!(event != Event::Nothing || protected == self.vms.len(), "a quiet day has not healed all VMs");
        self.change_vms(event)
    }
}

/// After the first day, each event happens three times.
#[test]
fn a_vm_that_is_called_protected_can_always_be_restored() -> Result {
    live_for(1 + 3 * EVENTS.len() as i64)
}

#[test]
#[ignore = "a longer history with the same events: make test-release"]
fn protected_vms_can_be_restored_for_ninety_days() -> Result {
    live_for(90)
}

fn live_for(days: i64) -> Result {
    let seed = std::env::var("LUNA_SEED").map_or(Ok(1), |seed| seed.parse())?;
    let lab = Lab::new("protect-days", 2)?.with_second_site()?;
    lab.ok("protect VOLUME/images --snapshots daily=3 --backup SHARE --backup-keep 5 --compress")?;
    lab.ok("protect VOLUME/images --replicate REMOTE/replica --via RECEIVER --every 12h")?;
    fs::create_dir_all(lab.expand("REMOTE/images/100"))?;
    scribble(lab.expand("REMOTE/images/100/neighbor.raw").as_ref(), 0, 8192, seed)?;
    let mut history = History { lab, rng: Rng::with_seed(seed), vms: BTreeMap::new(), restores: 0 };
    let mut events = vec![Event::Create];
    for day in 0..days {
        if events.is_empty() {
            events = EVENTS.into();
            history.rng.shuffle(&mut events);
        }
        ensure!(day % 7 != 0 || history.back_up_neighbor()? as i64 == day / 7 + 1, "the other volume has lost backups");
        let event = events.remove(0);
        println!("day {day}: {event:?} with {:?}", history.vms.values());
        let lived = history.live_for_a_day(day, event);
        lived.with_context(|| {
            format!(
                "seed {seed}, day {day}, {event:?}: {}",
                history.lab.run("protect VOLUME").map_or_else(|_| String::new(), |report| report.out)
            )
        })?;
    }
    println!("{} VMs were restored twice each", history.restores);
    ensure!(history.restores >= days as usize, "too few VMs were protected");
    history.lab.ok("backup verify SHARE")?;
    history.lab.ok("backup restore SHARE --volume REMOTE")?;
    history.lab.finish()
}
