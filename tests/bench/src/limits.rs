//! What FUSE allows on the memory LUN over NBD: the bare LUN through our own client ([`crate::raw`]), a FUSE mount that answers from
//! memory, one that passes requests to the LUN ([`crate::bare_fuse`]), and Luna.

use std::process::Command;
use std::time::Duration;

use anyhow::Context;

use crate::fio::{self, Target, Task};
use crate::report::{Limits, Subject};
use crate::site::{self, Kind, Site};
use crate::world::{self, World};

/// Measures all rounds, each job for `time`. The bare LUN is the one of the site.
pub fn measure(world: &mut World, site: &Site, rounds: usize, time: Duration) -> anyhow::Result<Limits> {
    let Some(Target::Nbd(lun)) = site.bare.get(&Kind::Nbd) else { anyhow::bail!("there is no NBD LUN") };
    let mut door = |name: &str, lun: &[&str]| {
        let dir = world.dir.join(name);
        site::start_door(world, &dir, Command::new(std::env::current_exe()?).arg("door").args(lun))
    };
    let mut files = vec![(Subject::MemoryDoor, door("memory-door", &[])?), (Subject::Door, door("door", &["--lun", lun])?)];
    files.extend(site.volumes.iter().map(|volume| (Subject::Mount, volume.disk.clone())));
    let mut limits = Limits::default();
    for round in 1..=rounds {
        eprintln!("limits: round {round}/{rounds}");
        for job in Limits::jobs() {
            let millis = time.as_millis().to_string();
            let rate = world::run(Command::new(std::env::current_exe()?).args(["raw", lun, job.name, "--millis", &millis]))?;
            limits.add(Subject::Lun, job.name, rate.trim().parse().context("the load on the bare LUN printed no number")?);
        }
        let tasks: Vec<_> =
            (Limits::jobs().flat_map(|job| files.iter().map(move |(_, path)| Task::new(job, Target::Path(path.clone()))))).collect();
        let subjects = files.iter().map(|(subject, _)| *subject).cycle();
        for ((task, subject), rate) in tasks.iter().zip(subjects).zip(fio::run(&tasks, time)?) {
            limits.add(subject, task.job.name, rate.with_context(|| format!("fio {} failed on {subject:?}", task.job.name))?);
        }
    }
    Ok(limits)
}
