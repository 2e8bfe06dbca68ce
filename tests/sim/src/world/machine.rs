//! The state of one machine, and of the process that runs on it. `process` acts on it.

use super::connections::Peer;
use super::event::HostEvent;
use crate::files::host_fs::HostFs;
use crate::locks::cache::Entry;
use luna_dlm as dlm;
use luna_node::cluster::router::{Inheritance, Router, RouterInput};
use luna_node::links::mailboxes::Mailboxes;
use std::collections::{BTreeMap, VecDeque};

/// A machine that may run a process.
pub(crate) struct Host {
    pub(super) name: String,
    pub(crate) life: u64,
    pub(crate) process: Option<Process>,
    pub(crate) stopped_until: u64,
    /// The machine has no power: it does not even close its connections.
    pub(crate) is_off: bool,
    /// The host has no path to the LUN until this time.
    pub(crate) away_until: u64,
    /// The LUN refuses the writes of this host until then.
    pub(crate) protected_until: u64,
    pub(crate) backlog: VecDeque<HostEvent>,
    /// What the supervisor keeps until a successor has resumed.
    pub(super) saved: Option<Saved>,
}

/// The state that a process has handed over.
pub(super) struct Saved {
    pub(super) nonce: u64,
    pub(super) inheritance: Inheritance,
    /// When the writes of the last process have ended.
    pub(super) not_before: u64,
}

pub(crate) struct Process {
    pub(crate) router: Router,
    pub(super) inbox: VecDeque<RouterInput>,
    pub(super) stepping: bool,
    pub(crate) identity: Option<(u16, u64)>,
    pub(crate) peers: BTreeMap<u16, Peer>,
    pub(crate) mailboxes: Option<Mailboxes>,
    pub(crate) serving: bool,
    pub(crate) withdrawn: bool,
    /// The target knows the identity of the host, so requests carry it.
    pub(super) named: bool,
    pub(super) wants_restart: bool,
    pub(crate) leaving: bool,
    pub(super) evicted: bool,
    pub(super) drained: bool,
    pub(crate) locks: BTreeMap<dlm::Name, Entry>,
    pub(crate) in_flight: usize,
    /// The file system part, in a simulation of files.
    pub(crate) host_fs: Option<HostFs>,
}

impl Host {
    pub(crate) fn new(i: usize) -> Self {
        let name = format!("host-{i}");
        Self {
            name,
            life: 0,
            process: None,
            stopped_until: 0,
            is_off: false,
            away_until: 0,
            protected_until: 0,
            backlog: VecDeque::new(),
            saved: None,
        }
    }

    pub(crate) fn is_restarting_since(&self, time_ms: u64) -> bool {
        self.saved.as_ref().is_some_and(|saved| saved.not_before <= time_ms)
    }

    pub(crate) fn identity(&self) -> Option<(u16, u64)> {
        self.process.as_ref()?.identity
    }
}
