//! The state of the restart model: the views in the membership log, and what each host knows.

/// The slot of the host that restarts.
pub(super) const RESTARTING: u8 = 0;
const MAX_HOSTS: usize = 3;

/// A set of slots, or of views, as a bitmap.
pub(super) type Bits = u8;
/// A set of incarnations, as a bitmap. See [`View::incarnations`].
pub(super) type Incarnations = u8;

pub(super) fn contains(set: Bits, member: u8) -> bool {
    set >> member & 1 == 1
}

/// The state of a slot in the membership log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Status {
    #[default]
    Member,
    Evicted,
    Fenced,
    Recovered,
}

/// Where the newest change of a host is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Change {
    #[default]
    WrittenBack,
    InJournal,
    InFlight,
}

/// How far the restart of host 0 has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    Serving,
    /// No lock manager runs on the host.
    Exited,
    /// RESTART is chosen, and the successor takes part in the rebuild.
    Rebuilding,
    Settled,
}

/// What a member tells the masters at the start of a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Report {
    pub(super) holds: bool,
    /// Failed hosts that held the lock while the sender was its master.
    pub(super) failed_holders: Incarnations,
    pub(super) history: History,
}

/// What a host knows about masters that are gone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct History {
    /// The views since the last settled one. `None`: this process has not seen a settled view.
    pub(super) recent_views: Option<Bits>,
    /// Failed hosts whose locks were known only to a master that is gone.
    pub(super) holes: Bits,
}

/// One change of members, and the messages of its rebuild.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct View {
    pub(super) members: Bits,
    /// The hosts that had been evicted when the view began.
    pub(super) failed: Bits,
    /// The incarnation of host 0.
    pub(super) incarnation: u8,
    pub(super) reports: [Option<Report>; MAX_HOSTS],
    /// The members that have opened.
    pub(super) ready: Bits,
}

impl View {
    /// The incarnations that own these slots. Those of host 0 follow the bits of the other hosts, which have only one each.
    pub(super) fn incarnations(&self, slots: Bits) -> Incarnations {
        slots & !1 | (slots & 1) << (MAX_HOSTS as u8 + self.incarnation)
    }
}

/// What one process of a lock manager has in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct LockManager {
    pub(super) view: u8,
    pub(super) holds: bool,
    /// A release of this view is on its way to the master.
    pub(super) is_releasing: bool,
    pub(super) is_open: bool,
    pub(super) is_settled: bool,
    /// As the master: who holds the lock.
    pub(super) holders: Incarnations,
    /// As the master: the failed hosts that may hold it.
    pub(super) unknown: Bits,
    /// The holders from earlier views in which this host was the master.
    pub(super) earlier_holders: Incarnations,
    pub(super) history: History,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Host {
    pub(super) status: Status,
    /// The members of the last view that listed this host, once it is evicted.
    pub(super) last_members: Bits,
    pub(super) change: Change,
    /// `None`: the daemon has exited or is fenced.
    pub(super) locks: Option<LockManager>,
}

/// State of the whole model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// The master of the lock is the first member in this order.
    masters: [u8; MAX_HOSTS],
    pub(super) views: Vec<View>,
    pub(super) hosts: Vec<Host>,
    pub(super) phase: Phase,
    /// The saved state of host 0 contains the lock.
    pub(super) has_saved_lock: bool,
    pub(super) has_lost_change: bool,
}

impl State {
    pub(super) fn new(hosts: u8, masters: [u8; MAX_HOSTS]) -> Self {
        let members = (1 << hosts) - 1;
        let history = History { recent_views: Some(1), holes: 0 };
        let locks = LockManager { is_open: true, is_settled: true, history, ..LockManager::default() };
        Self {
            masters,
            views: vec![View { members, ..View::default() }],
            hosts: vec![Host { locks: Some(locks), ..Host::default() }; usize::from(hosts)],
            phase: Phase::Serving,
            has_saved_lock: false,
            has_lost_change: false,
        }
    }

    pub(super) fn host(&self, slot: u8) -> &Host {
        &self.hosts[usize::from(slot)]
    }

    pub(super) fn host_mut(&mut self, slot: u8) -> &mut Host {
        &mut self.hosts[usize::from(slot)]
    }

    /// The lock manager of a host that takes a step.
    pub(super) fn locks_mut(&mut self, slot: u8) -> &mut LockManager {
        self.host_mut(slot).locks.as_mut().expect("only a running daemon takes steps")
    }

    pub(super) fn view(&self, index: u8) -> View {
        self.views[usize::from(index)]
    }

    pub(super) fn newest_index(&self) -> u8 {
        self.views.len() as u8 - 1
    }

    pub(super) fn newest_view(&self) -> View {
        self.view(self.newest_index())
    }

    pub(super) fn master_among(&self, members: Bits) -> Option<u8> {
        self.masters.into_iter().find(|slot| contains(members, *slot))
    }

    pub(super) fn slots_where(&self, is_wanted: impl Fn(&Host) -> bool) -> Bits {
        (0..).zip(&self.hosts).filter(|(_, host)| is_wanted(host)).fold(0, |set, (slot, _): (u8, _)| set | 1 << slot)
    }

    /// The failed hosts that await their recovery. Every host learns of a recovery instantly, which frees the lock as early as possible.
    pub(super) fn unrecovered(&self) -> Bits {
        self.slots_where(|host| matches!(host.status, Status::Evicted | Status::Fenced))
    }

    /// Whether applications on the host are served.
    pub(super) fn is_serving(&self, slot: u8) -> bool {
        slot != RESTARTING || self.phase == Phase::Serving
    }

    pub(super) fn is_restarting(&self) -> bool {
        self.phase != Phase::Serving && self.host(RESTARTING).status == Status::Member
    }

    /// The hosts on which an application may rely on the lock. An application on an evicted host gets only errors unless its daemon serves it.
    pub(super) fn users_of_lock(&self) -> usize {
        let holders = (0..).zip(&self.hosts).filter(|(slot, host)| self.is_serving(*slot) && host.locks.is_some_and(|locks| locks.holds));
        let is_saved = self.is_restarting() && self.has_saved_lock && self.host(RESTARTING).locks.is_none_or(|locks| locks.holds);
        holders.count() + usize::from(is_saved)
    }

    pub(super) fn writes_after(&self, restarts: u8) -> bool {
        self.newest_view().incarnation == restarts && self.host(RESTARTING).change != Change::WrittenBack
    }

    pub(super) fn is_evicted_with_saved_lock(&self) -> bool {
        self.has_saved_lock && self.host(RESTARTING).status == Status::Evicted
    }

    /// Drops the messages of views that every host has left, so that equal situations are equal states.
    pub(super) fn forget_old_reports(&mut self) {
        let oldest = self.hosts.iter().filter_map(|host| Some(host.locks?.view)).min().unwrap_or(0);
        for view in &mut self.views[..usize::from(oldest)] {
            view.reports = [None; MAX_HOSTS];
            view.ready = 0;
        }
    }
}
