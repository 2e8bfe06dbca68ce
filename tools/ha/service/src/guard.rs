//! Suspends the VMs of an isolated host, and continues those that are still its own.
//!
//! Invariant: this waits neither for a volume nor for a daemon. A thread for each mount asks its daemon.

use crate::libvirt;
use crate::marks::{Mark, Marks, Membership};
use anyhow::Result;
use luna_client::absence::Absence;
use luna_client::{daemon, failure, mounts, progress};
use luna_control::Status;
use luna_control::state::{HostState, Link, MemberState};
use luna_ha_core::{Contact, Treatment, treatment};
use parking_lot::Mutex;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Until a daemon has reported the short limit of its volume.
const DEFAULT_SHORT_LIMIT: Duration = Duration::from_secs(8);
const ISOLATED: Contact = Contact::Isolated { is_outlasted: false };

/// The last news about a mount.
#[derive(Clone, Copy)]
struct News {
    time: Instant,
    contact: Contact,
    /// When `contact` has last changed.
    since: Instant,
    membership: Option<Membership>,
    short_limit: Duration,
    /// Unlimited if no other host could take over.
    failover: Duration,
}

/// Two hosts that are cut off together still hear each other, so a host must hear all.
fn contact_of(status: &Status) -> Contact {
    let others = Vec::from_iter(status.members.iter().filter(|host| host.link != Link::Own && host.state == MemberState::Member));
    match status.state {
        HostState::Member => Contact::Member,
        HostState::Paused if !others.is_empty() && others.iter().all(|host| host.link == Link::Tcp) => Contact::Connected,
        _ => ISOLATED,
    }
}

impl News {
    /// A daemon that has not answered for the short limit may have lost its lease.
    fn current(self) -> Self {
        let is_silent = self.time.elapsed() >= self.short_limit && self.contact != ISOLATED;
        if is_silent { Self { contact: ISOLATED, since: self.time + self.short_limit, ..self } } else { self }
    }

    fn ask(mut self, root: &Path) -> Self {
        let is_unmounted = || mounts::at(root).is_ok_and(|mount| mount.is_none_or(|mount| !mount.is_luna()));
        let contact = match daemon::prompt_status(root) {
            Ok(status) => {
                let own = status.slot.and_then(|slot| status.member(slot));
                self.membership = own.map(|own| Membership { slot: own.slot, incarnation: own.incarnation });
                self.short_limit = Duration::from_millis(status.timing.lease * 2 / 3).max(4 * POLL_INTERVAL);
                self.failover = if status.members.len() > 1 { Duration::from_millis(status.timing.failover) } else { Duration::MAX };
                contact_of(&status)
            }
            // After `umount --lazy`, or without its socket, a daemon keeps serving its VMs.
            Err(error) if Absence::of(&error) == Some(Absence::SocketLost) || is_unmounted() => Contact::Connected,
            Err(_) => return self,
        };
        let last = self.current();
        let time = Instant::now();
        Self { time, contact, since: if contact == last.contact { last.since } else { time }, ..self }
    }
}

/// The thread exits when the result is dropped.
fn watch(root: PathBuf) -> Arc<Mutex<News>> {
    let time = Instant::now();
    let mut news = News {
        time,
        contact: Contact::Connected,
        since: time,
        membership: None,
        short_limit: DEFAULT_SHORT_LIMIT,
        failover: Duration::MAX,
    };
    let shared = Arc::new(Mutex::new(news));
    let weak = Arc::downgrade(&shared);
    std::thread::spawn(move || {
        while let Some(shared) = weak.upgrade() {
            news = news.ask(&root);
            *shared.lock() = news;
            std::thread::sleep(POLL_INTERVAL);
        }
    });
    shared
}

#[derive(Default)]
pub(crate) struct Guard {
    mounts: BTreeMap<PathBuf, Arc<Mutex<News>>>,
}

impl Guard {
    pub(crate) fn patrol(&mut self) {
        let mut earlier = std::mem::take(&mut self.mounts);
        for marks in Marks::of_all_volumes() {
            for (uuid, mark) in marks.all().into_iter().filter(|(uuid, mark)| mark.priority.is_some() || marks.is_suspended(uuid)) {
                for root in &mark.roots {
                    self.mounts.entry(root.clone()).or_insert_with(|| earlier.remove(root).unwrap_or_else(|| watch(root.clone())));
                }
                self.treat(&marks, &uuid, &mark)
                    .unwrap_or_else(|error| progress::warn(format!("{}: {}", mark.name, failure::one_line(&error))));
            }
        }
    }

    fn treat(&self, marks: &Marks, uuid: &str, mark: &Mark) -> Result<()> {
        let all: BTreeMap<&PathBuf, News> = mark.roots.iter().map(|root| (root, self.mounts[root].lock().current())).collect();
        let longest_lease = all.values().filter(|news| news.contact == Contact::Member).map(|news| news.since.elapsed()).max();
        let contacts = all.values().map(|news| match news.contact {
            Contact::Isolated { .. } => {
                Contact::Isolated { is_outlasted: longest_lease.min(Some(news.since.elapsed())) > Some(news.failover) }
            }
            other => other,
        });
        let is_suspended = marks.is_suspended(uuid);
        let has_rejoined = all.get(&mark.root).and_then(|news| news.membership) != Some(mark.membership);
        let name = &mark.name;
        match treatment(&contacts.collect::<Vec<_>>(), is_suspended, has_rejoined) {
            Treatment::Run if is_suspended => {
                if libvirt::signal(name, uuid, Signal::CONT) {
                    progress::notice(format!("continued {name}"));
                }
                marks.set_suspended(uuid, false)?;
            }
            Treatment::Run => {}
            Treatment::Suspend => {
                let Some(pid) = libvirt::process(name, uuid) else { return Ok(()) };
                marks.set_suspended(uuid, true)?;
                luna_sys::threads::stop_all(pid.as_raw_nonzero().get())?;
                if !is_suspended {
                    progress::notice(format!("suspended {name}, because this host is cut off from its volume"));
                }
            }
            Treatment::Kill => {
                if libvirt::signal(name, uuid, Signal::KILL) && is_suspended {
                    progress::notice(format!("killed {name}, because it has lost one volume and locks disks on another"));
                    marks.set_suspended(uuid, false)?;
                }
            }
        }
        Ok(())
    }
}
