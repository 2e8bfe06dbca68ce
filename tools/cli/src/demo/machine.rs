//! The machine that migrates: a QEMU guest, or a plain writer process if there is no QEMU.
//!
//! Both write the same records to their disk, and can be saved on one host and resumed on another. Only the guest can migrate while it
//! runs.

use super::{
    initramfs,
    vm::{Image, Vm},
    writer::Writer,
};
use anyhow::{Context, Result};
use std::path::{Path, PathBuf};

/// The kind of machine that this demo uses.
#[derive(Debug)]
pub enum MachineKind {
    /// A QEMU guest.
    Guest(Image),
    /// A writer process; `why` says why there is no guest.
    Process { work: PathBuf, why: String },
}

/// A running machine.
#[derive(Debug)]
pub enum Machine {
    /// A QEMU process.
    Guest(Vm),
    /// A writer process.
    Process(Writer),
}

impl MachineKind {
    /// Chooses a guest if this machine can run one.
    pub fn find(work: &Path, no_vm: bool) -> Self {
        let why = |why: &str| Self::Process { work: work.into(), why: why.into() };
        if no_vm {
            return why("--no-vm was given");
        }
        let Some(emulator) = luna_client::emulator::find() else {
            return why("neither qemu-system-x86_64 nor qemu-kvm is installed");
        };
        let Some(kernel) = initramfs::find_kernel() else {
            return why("no guest kernel in /boot: install linux-image-amd64, or run 'make demo' in the source tree");
        };
        let initrd = work.join("initrd");
        match initramfs::build(&kernel, &initrd) {
            Ok(()) => Self::Guest(Image { emulator, kernel, initrd, work: work.into() }),
            Err(e) => why(&format!("{e:#}")),
        }
    }

    /// Starts the machine. `disk` is a file or an attached disk of `host`; it has `last` records.
    pub fn boot(&self, host: &str, disk: &Path, last: u64) -> Result<Machine> {
        Ok(match self {
            Self::Guest(image) => Machine::Guest(Vm::boot(image, &format!("boot-{host}-{last}"), disk, last)?),
            Self::Process { work, .. } => Machine::Process(Writer::start(disk, last + 1, &work.join(format!("writer-{host}-{last}")))?),
        })
    }

    /// Resumes a saved machine on `host` from `state`.
    pub fn resume(&self, host: &str, disk: &Path, state: &Path) -> Result<Machine> {
        match self {
            Self::Guest(image) => {
                let mut vm = Vm::incoming(image, &format!("resume-{host}"), disk, &format!("exec:cat '{}'", state.display()))?;
                vm.resume()?;
                Ok(Machine::Guest(vm))
            }
            Self::Process { work, .. } => {
                let text = std::fs::read_to_string(state).with_context(|| format!("cannot read {}", state.display()))?;
                let last: u64 = text.trim().parse().context("the saved state is not a number")?;
                Ok(Machine::Process(Writer::start(disk, last + 1, &work.join(format!("writer-{host}")))?))
            }
        }
    }

    /// Migrates a running guest to `host`; saves and resumes a process. Also returns the last record written on the old host.
    pub fn migrate(&self, machine: Machine, host: &str, disk: &Path) -> Result<(Machine, u64)> {
        match (self, machine) {
            (Self::Guest(image), Machine::Guest(vm)) => {
                let uri = format!("unix:{}", image.work.join("migrate").display());
                let mut target = Vm::incoming(image, &format!("live-{host}"), disk, &uri)?;
                let last = vm.migrate_to(&mut target, &uri)?;
                Ok((Machine::Guest(target), last))
            }
            (Self::Process { work, .. }, machine) => {
                let state = work.join("state");
                let last = machine.save(&state)?;
                Ok((self.resume(host, disk, &state)?, last))
            }
            (Self::Guest(_), Machine::Process(_)) => unreachable!("the same kind started the machine"),
        }
    }
}

impl Machine {
    /// Number of the last announced record.
    pub fn announced(&self) -> Result<u64> {
        match self {
            Self::Guest(vm) => vm.announced(),
            Self::Process(w) => w.announced(),
        }
    }

    /// Waits until the machine has announced a record after `past`. Returns its number.
    pub fn wait_for(&mut self, past: u64) -> Result<u64> {
        match self {
            Self::Guest(vm) => vm.wait_for(past),
            Self::Process(w) => w.wait_for(past),
        }
    }

    /// Stops the machine and writes its state to the file `state`. Returns the last announced record.
    pub fn save(self, state: &Path) -> Result<u64> {
        match self {
            Self::Guest(vm) => vm.save(state),
            Self::Process(w) => {
                let last = w.save()?;
                std::fs::write(state, last.to_string()).with_context(|| format!("cannot write {}", state.display()))?;
                Ok(last)
            }
        }
    }

    /// Ends the machine; its disk is then flushed and closed. Returns the last announced record.
    pub fn quit(self) -> Result<u64> {
        match self {
            Self::Guest(mut vm) => {
                vm.quit()?;
                vm.announced()
            }
            Self::Process(w) => w.save(),
        }
    }
}
