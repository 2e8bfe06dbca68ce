//! The soak's availability mode: only the faults that `docs/reference/outages.md` calls tolerable on a busy NBD cluster, alone and in pairs.
//!
//! Each comes with a remount, a restart, a LUN move or a migration, and the guests take snapshots throughout. An eviction, an error of a
//! guest, or a pause that outlasts the fault by [`MAX_EXTRA_PAUSE`] fails the run.

use super::{Conductor, HOSTS, LUN_BYTES, SURVIVOR};
use crate::{Kind, Result, Server, luna_bin};
use crate::{system_disk::SystemDisk, write_protection::WriteProtection};
use anyhow::ensure;
use rustix::process::Signal;
use std::fs::File;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const MAX_SILENCE_MS: u64 = 8000;
/// The longest run of a fault that has no limit.
const UNLIMITED_MS: u64 = 40_000;
/// Generous, because the test may run on an overloaded server.
const MAX_EXTRA_PAUSE: Duration = Duration::from_mins(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Glitch {
    AllLinks,
    Lun,
    Hang,
    Network,
    Target,
    WriteProtection,
    /// Of the survivor.
    SystemDisk,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Operation {
    Migration,
    Mount,
    Restart,
    /// Adds a second LUN, or moves all data off it again.
    LunMove,
}

/// A LUN that is added to the volume and removed again.
pub(super) struct SpareLun {
    server: Server,
    is_used: bool,
}

impl Conductor {
    pub(super) fn each_glitch_once(&mut self) -> Result {
        self.tolerate(&[Glitch::AllLinks], 6000, Operation::Migration)?;
        self.tolerate(&[Glitch::Network], 6000, Operation::Restart)?;
        self.tolerate(&[Glitch::Hang, Glitch::Lun], 4000, Operation::Mount)?;
        self.tolerate(&[Glitch::SystemDisk, Glitch::Network], 15_000, Operation::Migration)?;
        self.tolerate(&[Glitch::WriteProtection], 15_000, Operation::Migration)?;
        self.tolerate(&[Glitch::Target], 3000, Operation::LunMove)?;
        self.tolerate(&[Glitch::AllLinks], 4000, Operation::LunMove)
    }

    pub(super) fn random_glitch(&mut self) -> Result {
        // The server cannot start while its file is write-protected.
        let of_server = if self.rng.bool() { Glitch::Target } else { Glitch::WriteProtection };
        let mut glitches = [Glitch::AllLinks, Glitch::Lun, Glitch::Hang, Glitch::Network, Glitch::SystemDisk, of_server];
        self.rng.shuffle(&mut glitches);
        let glitches = &glitches[..self.rng.usize(1..=2)];
        let is_unlimited =
            glitches.iter().all(|glitch| matches!(glitch, Glitch::Network | Glitch::Target | Glitch::WriteProtection | Glitch::SystemDisk));
        let duration_ms = self.rng.u64(1000..=if is_unlimited { UNLIMITED_MS } else { MAX_SILENCE_MS });
        let operations = [Operation::Migration, Operation::Mount, Operation::Restart, Operation::LunMove];
        let operation = operations[self.rng.usize(..operations.len())];
        self.tolerate(glitches, duration_ms, operation)
    }

    fn tolerate(&mut self, glitches: &[Glitch], duration_ms: u64, operation: Operation) -> Result {
        let operated = self.rng.usize(SURVIVOR + 1..HOSTS);
        // The daemon of that host is being replaced, so there is no process to stop.
        let mut victim = |glitch| (operated + self.rng.usize(usize::from(glitch == Glitch::Hang)..HOSTS)) % HOSTS;
        let victims: Vec<_> = glitches.iter().map(|glitch| (*glitch, victim(*glitch))).collect();
        self.say(&format!("{victims:?} for {duration_ms} ms, beside {operation:?} on {}", self.cluster.hosts[operated].name));
        let command = self.begin(operation, operated)?;
        let head_start = Duration::from_millis(self.rng.u64(..1000));
        self.run_for(head_start)?;
        for (glitch, host) in &victims {
            *self.faults.entry(format!("{glitch:?}")).or_default() += 1;
            self.set_glitch(*glitch, *host, true)?;
        }
        let passed = self.run_for(Duration::from_millis(duration_ms));
        victims.iter().try_for_each(|(glitch, host)| self.set_glitch(*glitch, *host, false))?;
        passed?;
        let before: Vec<u64> = self.workers.iter().map(|worker| worker.tally.ops).collect();
        self.wait_for("the pause ends", MAX_EXTRA_PAUSE, |soak| {
            soak.workers.iter().zip(&before).all(|(worker, ops)| worker.tally.ops > *ops)
        })?;
        self.complete(operation, operated, command)?;
        self.wait_for_progress("a glitch")?;
        let is_member = |host| self.cluster.is_in(host, "member");
        ensure!((0..HOSTS).all(is_member), "a host was evicted");
        Ok(())
    }

    fn set_glitch(&mut self, glitch: Glitch, host: usize, is_on: bool) -> Result {
        match (glitch, is_on) {
            (Glitch::AllLinks, _) => [Glitch::Network, Glitch::Lun].into_iter().try_for_each(|part| self.set_glitch(part, host, is_on))?,
            (Glitch::Lun, true) => self.cables[host].cut(),
            (Glitch::Lun, false) => self.cables[host].heal(),
            (Glitch::Hang, _) => self.cluster.signal(host, if is_on { Signal::STOP } else { Signal::CONT })?,
            (Glitch::Network, true) => self.net.cut(host)?,
            (Glitch::Network, false) => self.net.heal(host)?,
            (Glitch::Target, true) => self.cluster.server = None,
            (Glitch::Target, false) => self.cluster.start_server()?,
            (Glitch::WriteProtection, _) => self.set_write_protection(is_on)?,
            (Glitch::SystemDisk, true) => self.system_disk.iter().try_for_each(SystemDisk::stall)?,
            (Glitch::SystemDisk, false) => self.system_disk.iter().try_for_each(SystemDisk::recover)?,
        }
        Ok(())
    }

    /// If the file of the LUN cannot be protected, its server returns with a read-only export instead.
    fn set_write_protection(&mut self, is_on: bool) -> Result {
        if WriteProtection::is_available() {
            self.write_protection = is_on.then(|| WriteProtection::begin(&self.cluster.lun_file())).transpose()?;
            return Ok(());
        }
        self.cluster.server = None;
        self.cluster.set_kind(if is_on { Kind::LunaReadOnly } else { Kind::Luna });
        self.cluster.start_server()
    }

    fn begin(&mut self, operation: Operation, host: usize) -> Result<Option<Child>> {
        let dir = self.cluster.hosts[host].dir.clone();
        let mut command = Command::new(luna_bin());
        match operation {
            Operation::Migration => return self.migrate().map(|()| None),
            Operation::Mount => {
                self.usable[host] = false;
                self.evacuate(host)?;
                self.unmount(host..host + 1)?;
                command = self.cluster.mount_command(host, &self.cluster.hosts[host].name);
            }
            Operation::Restart => _ = command.args(["restart", "--json"]).arg(dir),
            Operation::LunMove => {
                let spare = self.spare_lun()?;
                command.args(["volume", if spare.is_used { "remove" } else { "add" }]).arg(dir).arg(&spare.server.lun);
                command.args((!spare.is_used).then_some("--force"));
            }
        }
        Ok(Some(command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?))
    }

    /// A command may be refused during a fault, which harms no guest.
    fn complete(&mut self, operation: Operation, host: usize, command: Option<Child>) -> Result {
        let Some(output) = command.map(Child::wait_with_output).transpose()? else { return Ok(()) };
        let is_done = output.status.success();
        *self.faults.entry(format!("{operation:?}{}", if is_done { "" } else { "Refused" })).or_default() += 1;
        if !is_done {
            self.say(String::from_utf8_lossy(&output.stderr).trim());
        }
        match operation {
            Operation::Mount if !is_done => self.mount(host)?,
            Operation::Mount | Operation::Restart => self.cluster.record_serving_pid(host)?,
            Operation::LunMove => self.spare_lun()?.is_used = self.cluster.ask_status(host)?.volume.luns.len() > 1,
            Operation::Migration => {}
        }
        self.usable[host] = true;
        Ok(())
    }

    fn spare_lun(&mut self) -> Result<&mut SpareLun> {
        let start = || -> Result<SpareLun> {
            let file = self.cluster.dir.join("spare.img");
            File::create(&file)?.set_len(LUN_BYTES)?;
            let server = Server::start(Kind::Luna, &file, &file.with_extension("sock"), &file.with_extension("log"), "")?;
            Ok(SpareLun { server, is_used: false })
        };
        let spare = self.spare.take().map_or_else(start, Ok)?;
        Ok(self.spare.insert(spare))
    }
}
