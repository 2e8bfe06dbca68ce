//! Suspends the VMs of an isolated host, and continues those that are still its own.
//!
//! Invariant: this waits neither for a volume nor for a daemon. A thread for each mount asks its daemon.

use crate::libvirt;
use crate::marks::{Mark, Marks};
use crate::takeover::Demands;
use anyhow::Result;
use luna_client::absence::Absence;
use luna_client::{daemon, failure, mounts, progress};
use luna_control::state::{HostState, Link, MemberState};
use luna_control::{Command, Status};
use luna_ha_core::{Contact, Membership, Treatment, treatment};
use parking_lot::Mutex;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Until a daemon has reported the short limit of its volume.
const DEFAULT_SHORT_LIMIT: Duration = Duration::from_secs(8);
const ISOLATED: Contact = Contact::Isolated { is_replaced: false };

/// The last news about a mount.
#[derive(Clone, Copy)]
struct News {
    time: Instant,
    contact: Contact,
    membership: Option<Membership>,
    short_limit: Duration,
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
    fn contact(self) -> Contact {
        if self.time.elapsed() >= self.short_limit { ISOLATED } else { self.contact }
    }

    fn ask(mut self, root: &Path) -> Self {
        let is_unmounted = || mounts::at(root).is_ok_and(|mount| mount.is_none_or(|mount| !mount.is_luna()));
        let contact = match daemon::prompt_status(root) {
            Ok(status) => {
                let own = status.slot.and_then(|slot| status.member(slot));
                self.membership = own.map(|own| Membership { slot: own.slot, incarnation: own.incarnation });
                self.short_limit = Duration::from_millis(status.timing.lease * 2 / 3).max(4 * POLL_INTERVAL);
                contact_of(&status)
            }
            // After `umount --lazy`, or without its socket, a daemon keeps serving its VMs.
            Err(error) if Absence::of(&error) == Some(Absence::SocketLost) || is_unmounted() => Contact::Connected,
            Err(_) => return self,
        };
        Self { time: Instant::now(), contact, ..self }
    }
}

/// The thread exits when the result is dropped.
fn watch(root: PathBuf) -> Arc<Mutex<News>> {
    let mut news = News { time: Instant::now(), contact: Contact::Connected, membership: None, short_limit: DEFAULT_SHORT_LIMIT };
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
    /// For each VM that is cut off from one of several volumes, by UUID.
    demands: BTreeMap<String, Demands>,
}

impl Guard {
    pub(crate) fn patrol(&mut self) {
        let mut earlier = std::mem::take(&mut self.mounts);
        self.demands.retain(|uuid, _| Marks::of_all_volumes().any(|marks| marks.get(uuid).is_some()));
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

    fn treat(&mut self, marks: &Marks, uuid: &str, mark: &Mark) -> Result<()> {
        let all: BTreeMap<&PathBuf, News> = mark.roots.iter().map(|root| (root, *self.mounts[root].lock())).collect();
        let is_replaced = if all.len() > 1 && all.values().any(|news| news.contact() == ISOLATED) {
            self.demands.entry(uuid.to_owned()).or_insert_with(|| Demands::watch(&mark.roots, uuid)).has_arrived()
        } else {
            self.demands.remove(uuid);
            false
        };
        let contacts = all.values().map(|news| if news.contact() == ISOLATED { Contact::Isolated { is_replaced } } else { news.contact() });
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
                    progress::notice(format!(
                        "killed {name}, because it has lost one volume, and another host needs its disks on the other"
                    ));
                    dismiss_from_lost_volume(&all);
                    marks.set_suspended(uuid, false)?;
                }
            }
        }
        Ok(())
    }
}

/// A killed QEMU keeps its locks until its I/O to the lost volume has failed, and that daemon would wait for its LUN forever. A demand
/// proves an eviction, but does not say from which volume.
fn dismiss_from_lost_volume(all: &BTreeMap<&PathBuf, News>) {
    let isolated = all.iter().filter(|(_, news)| news.contact() == ISOLATED).map(|(root, _)| root.to_path_buf());
    let Ok([root]) = <[PathBuf; 1]>::try_from(Vec::from_iter(isolated)) else { return };
    std::thread::spawn(move || {
        if let Err(error) = daemon::ask::<serde_json::Value>(&root, &Command::Dismiss) {
            progress::warn(format!("{}: {}", root.display(), failure::one_line(&error)));
        }
    });
}
