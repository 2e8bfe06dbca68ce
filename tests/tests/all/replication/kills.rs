//! `kill -9` of the sender, the receiver, a failover or a daemon, at each system call with which the commands change a volume.
//!
//! Afterwards every listed recovery point must be right, the same command must succeed, on the other host if a daemon was killed, and
//! nothing may be left over. CI tries a sample of the steps; `LUNA_SAMPLE` selects it.

use super::set::Set;
use super::sites::{A, B, BLOCK, KIB, NEEDS_DECISION, Sites, expect_exit, luna, names_in, other, receiver, seed, setup, text};
use super::strace::{Step, Strace};
use anyhow::{Context, ensure};
use luna_tests::{Result, Setup, have, luna_bin, run};
use std::{fs, time::Duration};

/// The command whose steps are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Traced {
    Sender,
    Receiver,
    Restore,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Command,
    /// The daemon below the command.
    Daemon,
}

/// What the interrupted command was about to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scene {
    /// Create the set, or restore to a site without images.
    First,
    /// Send changes and delete an older recovery point.
    Incremental,
    /// Send to the former primary site, or restore over its images.
    Failback,
}

struct Sweep<'a> {
    sites: &'a Sites,
    traced: Traced,
    victim: Victim,
    scene: Scene,
}

impl<'a> Sweep<'a> {
    /// The site that has sent last, or sends now.
    fn source(&self) -> usize {
        if self.scene == Scene::Failback { B } else { A }
    }

    /// The site on which the traced command runs.
    fn site(&self) -> usize {
        if self.traced == Traced::Sender { self.source() } else { other(self.source()) }
    }

    /// Creates a set, and brings it to the state just before the command.
    fn prepare(&self, run_number: usize) -> Result<Set<'a>> {
        let name = format!("{:?}-{:?}-{run_number}", self.traced, self.scene);
        let mut set = Set::new(self.sites, &name, &[("db.raw", 64 * KIB), ("web.raw", 32 * KIB + 100)])?;
        if self.scene != Scene::First {
            set.send(A)?;
            set.write(A, "db.raw", 0, BLOCK)?;
            match self.scene {
                Scene::Failback => drop(set.restore(B, &[])?),
                _ => drop(set.send(A)?),
            }
            set.write_each(self.source(), "db.raw", &[2 * BLOCK, 5 * BLOCK], BLOCK)?;
            set.discard(self.source(), "db.raw", 8 * BLOCK, 2 * BLOCK)?;
            set.resize(self.source(), "web.raw", 20 * KIB + 1)?;
        }
        if self.traced == Traced::Restore {
            set.send(self.source())?;
        }
        Ok(set)
    }

    /// Runs the command under strace with these arguments.
    fn run_traced(&self, set: &Set, strace_args: &[String]) -> Result {
        let traced_luna = [strace_args, &[text(luna_bin())]].concat();
        let output = match self.traced {
            Traced::Sender => run("strace", &[traced_luna, set.send_args(self.source(), &receiver(""), &[])].concat())?,
            Traced::Receiver => luna(&set.send_args(self.source(), &format!("strace '{}' receive", traced_luna.join("' '")), &[]))?,
            Traced::Restore => run("strace", &[traced_luna, set.replica_args("failover", self.site(), &["--replace"])].concat())?,
        };
        ensure!(!output.err.contains("panicked"), "{output:?}");
        Ok(())
    }

    /// Returns whether the command has reached the step. The number of some calls depends on the timing.
    fn interrupt(&self, set: &mut Set, step: &Step) -> Result<bool> {
        let strace = Strace::new(self.sites.scratch());
        if self.victim == Victim::Command {
            self.run_traced(set, &strace.args(Some((step, "KILL"))))?;
            return Ok(strace.has_killed());
        }
        let is_reached = std::thread::scope(|scope| -> Result<bool> {
            let command = scope.spawn(|| self.run_traced(set, &strace.args(Some((step, "STOP")))));
            let is_reached = strace.when_stopped(|| command.is_finished(), || self.sites.kill_daemon(self.site(), 0))?;
            command.join().expect("the command's thread does not panic")?;
            Ok(is_reached)
        })?;
        set.hosts[self.site()] = usize::from(is_reached);
        Ok(is_reached)
    }

    fn resume_replication(&self, set: &mut Set, delivered: Option<&String>) -> Result {
        let listed = set.verify(self.source())?;
        let newest = listed[other(self.source())].last().map(|point| &point.name);
        let is_new = newest.is_some_and(|name| set.points[name] == set.images[self.source()]);
        ensure!(newest == delivered || is_new, "the target's newest recovery point was {delivered:?}, and is now {newest:?}");
        set.write(self.source(), "db.raw", BLOCK, 10)?;
        set.send(self.source()).map(drop)
    }

    fn resume_restore(&self, set: &mut Set) -> Result {
        let site = self.site();
        set.verify(self.source())?;
        let restored = set.images[self.source()].clone();
        let is_restored = |name: &String| fs::read(set.image(site, name)).is_ok_and(|found| found == *restored[name]);
        let restored_count = restored.keys().filter(|name| is_restored(name)).count();
        if (1..restored.len()).contains(&restored_count) {
            expect_exit(&set.try_send(site, &[])?, NEEDS_DECISION, "was interrupted").context("half of the images are restored")?;
        }
        let replaced = set.images[site].clone();
        set.restore(site, &["--replace"])?;
        ensure!(set.images[site] == restored, "an older recovery point was restored");
        let kept: Vec<String> = names_in(&set.image_dir(site))?.into_iter().filter(|name| name.contains('@')).collect();
        ensure!(kept.len() == replaced.len(), "the replaced images are kept as {kept:?}");
        for (name, content) in kept.iter().zip(replaced.values()) {
            ensure!(fs::read(set.image(site, name))? == **content, "{name} does not have the replaced content");
        }
        set.send(site).map(drop)
    }

    /// Interrupts the command at `sample` steps, or at all of them.
    fn run(&self, sample: Option<usize>) -> Result {
        let strace = Strace::new(self.sites.scratch());
        self.run_traced(&self.prepare(0)?, &strace.args(None))?;
        let mut steps = strace.steps();
        let step_count = steps.len();
        ensure!(step_count >= 8, "strace has found only the steps {steps:?}");
        let sample_seed = std::env::var("LUNA_SAMPLE").map_or(Ok(seed()), |number| number.parse())?;
        println!("LUNA_SAMPLE={sample_seed}");
        fastrand::Rng::with_seed(sample_seed).shuffle(&mut steps);
        let mut reached = 0;
        for (index, step) in steps.iter().enumerate() {
            let mut set = self.prepare(index + 1)?;
            let delivered = set.point_names(other(self.source()))?.pop();
            reached += usize::from(self.interrupt(&mut set, step)?);
            let resumed = if self.traced == Traced::Restore {
                self.resume_restore(&mut set)
            } else {
                self.resume_replication(&mut set, delivered.as_ref())
            };
            resumed.with_context(|| format!("{:?} killed at {step:?} of {:?} in the scene {:?}", self.victim, self.traced, self.scene))?;
            if set.hosts[self.site()] != 0 {
                self.sites.clusters[self.site()].remount(0)?;
            }
            if Some(reached) == sample {
                return Ok(());
            }
        }
        println!("{:?} killed at {reached} of {step_count} steps of {:?} in the scene {:?}", self.victim, self.traced, self.scene);
        ensure!(reached >= step_count * 3 / 4, "only {reached} of {step_count} steps were reached");
        Ok(())
    }
}

/// Kills `victim` at `sample` steps of each command in each scene, or at all steps.
fn sweep(victim: Victim, commands: &[Traced], sample: Option<usize>) -> Result {
    if !have("strace") {
        luna_prerequisite::missing("strace", luna_prerequisite::RUN_SETUP);
        return Ok(());
    }
    let hosts = if victim == Victim::Daemon { 2 } else { 1 };
    let setup = Setup { time_limit: Duration::from_secs(if sample.is_some() { 300 } else { 1800 }), ..setup(hosts) };
    let sites = Sites::with("kills", [setup.clone(), setup])?;
    for &traced in commands {
        let mut scenes = vec![Scene::First, Scene::Incremental, Scene::Failback];
        scenes.retain(|scene| traced != Traced::Restore || *scene != Scene::Incremental);
        scenes.into_iter().try_for_each(|scene| Sweep { sites: &sites, traced, victim, scene }.run(sample))?;
    }
    sites.finish()
}

#[test]
fn commands_are_killed_at_some_steps() -> Result {
    sweep(Victim::Command, &[Traced::Sender, Traced::Receiver, Traced::Restore], Some(1))
}

#[test]
fn daemons_are_killed_at_some_steps() -> Result {
    sweep(Victim::Daemon, &[Traced::Sender, Traced::Receiver, Traced::Restore], Some(1))
}

#[test]
#[ignore = "CI tries a sample of the steps: make test-release"]
fn the_sender_is_killed_at_every_step() -> Result {
    sweep(Victim::Command, &[Traced::Sender], None)
}

#[test]
#[ignore = "CI tries a sample of the steps: make test-release"]
fn the_receiver_is_killed_at_every_step() -> Result {
    sweep(Victim::Command, &[Traced::Receiver], None)
}

#[test]
#[ignore = "CI tries a sample of the steps: make test-release"]
fn a_restore_is_killed_at_every_step() -> Result {
    sweep(Victim::Command, &[Traced::Restore], None)
}

#[test]
#[ignore = "CI tries a sample of the steps: make test-release"]
fn the_source_daemon_is_killed_at_every_step() -> Result {
    sweep(Victim::Daemon, &[Traced::Sender], None)
}

#[test]
#[ignore = "CI tries a sample of the steps: make test-release"]
fn the_target_daemon_is_killed_at_every_step() -> Result {
    sweep(Victim::Daemon, &[Traced::Receiver], None)
}

#[test]
#[ignore = "CI tries a sample of the steps: make test-release"]
fn the_daemon_is_killed_at_every_step_of_a_restore() -> Result {
    sweep(Victim::Daemon, &[Traced::Restore], None)
}
