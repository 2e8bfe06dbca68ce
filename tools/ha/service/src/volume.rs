//! A mount and the membership of its cluster, as the daemon has them in memory.

use crate::marks::{Marks, Membership};
use crate::store::{Store, Survey};
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::local_time::now_ms;
use luna_client::{daemon, mounts, paste};
use luna_control::Status;
use luna_control::command::Command;
use luna_control::ha::HaEvent;
use luna_control::state::HostState;
use luna_guests::domains::Keeper;
use luna_ha_core::{Actor, Record};
use std::path::{Path, PathBuf};

/// One look at a mount. Taking it does not access the volume.
#[derive(Clone)]
pub struct Volume {
    pub(crate) root: PathBuf,
    pub(crate) status: Status,
    /// The name of this host in the cluster.
    pub(crate) host: String,
    pub(crate) membership: Membership,
    pub(crate) store: Store,
    pub(crate) marks: Marks,
}

/// The mount points on which this host can run VMs.
pub(crate) fn roots() -> Result<Vec<PathBuf>> {
    Ok(mounts::all_members()?.into_iter().filter(|mount| mount.is_whole() && !mount.is_read_only).map(|mount| mount.dir).collect())
}

/// The main mount point of the volume that holds a path.
pub(crate) fn root_of(path: &Path) -> Option<PathBuf> {
    let device = mounts::holding(path).ok()??.device;
    mounts::whole(&device).ok()?.filter(|mount| !mount.is_standalone()).map(|mount| mount.dir)
}

impl Volume {
    /// The volume that holds this path.
    pub fn holding(path: &Path) -> Result<Self> {
        let advice = || format!("no Luna volume is mounted on {}; specify the mount point first, and then the VM", escaped(path));
        Self::open(&root_of(path).with_context(advice)?)
    }

    pub(crate) fn open(root: &Path) -> Result<Self> {
        let status = daemon::prompt_status(root)?.fields;
        let own =
            status.slot.and_then(|slot| status.member(slot)).context("this host is not a member of the cluster; see 'luna status'")?;
        Ok(Self {
            root: root.to_owned(),
            host: own.name.clone(),
            membership: Membership { slot: own.slot, incarnation: own.incarnation },
            store: Store::new(root, &status.volume.id),
            marks: Marks::of_volume(&status.volume.id),
            status,
        })
    }

    pub(crate) fn is_usable(&self) -> bool {
        let status = &self.status;
        status.state == HostState::Member && status.space.is_some() && !status.is_lun_unreachable() && status.freeze.is_none()
    }

    /// Fails if an access could block, or could get a late host evicted.
    pub fn require_settled(&self) -> Result<()> {
        ensure!(self.is_usable(), "this host cannot use {} now; see 'luna status'", escaped(&self.root));
        if let Some(absent) = self.status.members.iter().find(|member| member.is_absent()) {
            bail!(
                "{} does not respond; unless it returns within {} s of its last heartbeat, it is fenced and its VMs are restarted by \
                 themselves; until then, see 'luna status', because reading the volume would cut that time short",
                escaped(&absent.name),
                self.status.timing.failover / 1000
            );
        }
        Ok(())
    }

    /// Whether HA is enabled, or its policy is damaged.
    pub fn has_policy(&self) -> bool {
        !matches!(self.store.policy(), Ok(None))
    }

    /// Fails unless HA is enabled.
    pub(crate) fn survey(&self) -> Result<Survey> {
        let now = Self::open(&self.root)?;
        now.require_settled()?;
        let advice = || format!("high availability is not enabled; run 'luna ha {} --enable' first", paste::path(&self.root));
        self.store.survey(&now.status, None)?.with_context(advice)
    }

    pub(crate) fn keeper(&self) -> Result<Keeper> {
        Keeper::new(&self.root, &self.host)
    }

    /// Asks the daemon again. Under the lock of a record, no host can then have joined and listed itself unnoticed.
    pub(crate) fn actor(&self) -> Result<(Actor, Membership)> {
        let Self { status, host, membership, .. } = Self::open(&self.root)?;
        let can_resume = status.resume.is_some_and(|resume| resume.obstacle.is_none());
        Ok((
            Actor { host, can_resume, members: status.members.into_iter().map(|member| member.name).collect(), now_ms: now_ms() },
            membership,
        ))
    }

    pub(crate) fn change<T>(&self, uuid: &str, change: impl FnOnce(&mut Record, &Actor) -> Result<T>) -> Result<T> {
        let mut locked = self.store.lock_record(uuid)?;
        let result = change(&mut locked.record, &self.actor()?.0)?;
        locked.commit().map(|()| result)
    }

    /// A lost event only leaves a gap in the history.
    pub(crate) fn tell(&self, event: HaEvent, subject: &str) {
        let _ = daemon::ask::<serde_json::Value>(&self.root, &Command::HaEvent(event as u64, subject.to_owned()));
    }
}
