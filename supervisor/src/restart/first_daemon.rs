//! Starts a mount with the option `resume`. A child mounts the volume, and this process then becomes its supervisor.

use super::channel::{Channel, DAEMON, MIRROR, Message};
use super::child::{Daemon, OWN_PROGRAM};
use super::predecessor::Process;
use crate::log;
use anyhow::{Context, Result, bail};
use luna_client::signals::{STOP, on_signal};
use luna_lun::LunSpec;
use luna_node::{Descriptors, Mirror};
use rustix::process::{Signal, kill_process};
use std::fs::File;

/// A child that has mounted the volume.
pub struct FirstDaemon {
    daemon: Daemon,
    kept: Descriptors,
    /// The device number of the file system.
    pub device: String,
    /// The LUN through which it has mounted the volume.
    pub lun: LunSpec,
}

impl FirstDaemon {
    /// `report` gets the reason while mounting takes long.
    pub fn mount(process: &Process, report: fn(&str)) -> Result<Self> {
        let mut kept = Descriptors::default();
        kept.put(MIRROR, Mirror::create().context("there is no memory for the option 'resume'")?);
        process.pass_on(&mut kept)?;
        let log = process.log.as_deref().map(log::open).transpose()?;
        let daemon = Daemon::spawn(&File::open(OWN_PROGRAM)?, &process.arguments, (&Message::Mount, &kept), log)?;
        loop {
            match daemon.next_message() {
                Some((Message::Waits(reason), _)) => report(&reason),
                Some((Message::Mounted { device, lun }, connections)) => {
                    kept.0.extend(connections.0);
                    return Ok(Self { daemon, kept, device, lun: lun.parse()? });
                }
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
    pub fn supervise(mut self, process: &Process) -> Result<()> {
        let message = Message::Supervise { daemon: self.daemon.id().cast_signed(), arguments: process.arguments.clone() };
        self.kept.put(DAEMON, self.daemon.channel.0);
        let (ours, theirs) = Channel::pair()?;
        ours.send_with(&message, &self.kept)?;
        let log = process.log.as_deref().map(log::open).transpose()?;
        let Err(error) = process.become_supervisor(theirs, log.as_ref());
        Err(error).context("cannot start the supervisor")
    }
}
