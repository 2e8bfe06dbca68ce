//! Starts a mount with the option `resume`. A child mounts the volume, and this process then becomes its supervisor.

use super::channel::Message;
use super::child::{Daemon, OWN_PROGRAM};
use super::predecessor::Process;
use super::succession::Supervised;
use crate::log;
use anyhow::{Context, Result, bail};
use luna_client::signals::{STOP, on_signal};
use luna_lun::LunSpec;
use luna_node::Descriptors;
use rustix::process::{Signal, kill_process};
use std::fs::File;

/// A child that has mounted the volume.
pub struct FirstDaemon {
    daemon: Daemon,
    /// The device number of the file system.
    pub device: String,
    /// The LUN through which it has mounted the volume.
    pub lun: LunSpec,
}

impl FirstDaemon {
    /// `report` gets the reason while mounting takes long.
    pub fn mount(process: &Process, report: fn(&str)) -> Result<Self> {
        let mut descriptors = Descriptors::default();
        process.pass_on(&mut descriptors)?;
        let log = process.log.as_deref().map(log::open).transpose()?;
        let daemon = Daemon::spawn(&File::open(OWN_PROGRAM)?, &process.arguments, (&Message::Mount, &descriptors), log)?;
        loop {
            match daemon.next_message() {
                Some((Message::Waits(reason), _)) => report(&reason),
                Some((Message::Mounted { device, lun }, _)) => return Ok(Self { daemon, device, lun: lun.parse()? }),
                Some((Message::Failed { reason, .. }, _)) => {
                    daemon.reap()?;
                    bail!(reason);
                }
                Some(_) => {}
                None => bail!("the daemon has exited ({})", daemon.reap()?),
            }
        }
    }

    /// Waits until the daemon accepts commands and signals. Call it when the guard and the `on_evict` runner are ready.
    pub fn commit(&self) -> Result<()> {
        self.daemon.commit()?;
        let pid = self.daemon.pid;
        Ok(on_signal(STOP, move |_| _ = kill_process(pid, Signal::TERM))?)
    }

    /// Returns only after an error. Call it from the main thread.
    pub fn supervise(self, process: &Process) -> Result<()> {
        let theirs = Supervised { daemon: self.daemon, rescuer: None, reply: None }.save()?;
        let log = process.log.as_deref().map(log::open).transpose()?;
        let Err(error) = process.become_supervisor(theirs, log.as_ref());
        Err(error).context("cannot start the supervisor")
    }
}
