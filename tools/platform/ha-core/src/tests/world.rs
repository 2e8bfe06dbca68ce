//! Hosts with libvirt on one volume. Each step is one access under the lock of a record, or one action of libvirt.
//!
//! Unless a case sets `guards_images`, the disks have no locks here, so the records alone must keep a VM from running twice. States, images
//! and times of files are version numbers.

use crate::*;
use std::collections::{BTreeMap, BTreeSet};

pub(super) const GIB: u64 = 1 << 30;
const LATE_S: u64 = 2;
const SHORT_LIMIT_S: u64 = 8;
pub(super) const LEASE_S: u64 = 12;
pub(super) const FAILOVER_S: u64 = 75;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Claimed,
    Installed,
    /// The hook has yet to be asked.
    Requested,
    Prepared,
    /// The guest runs, but the hook has not been told.
    Launched,
    Incoming {
        source: usize,
        is_persistent: bool,
    },
    Running,
    /// The guest has moved on.
    Left,
    Ended(Ending),
}

#[derive(Clone, Debug)]
pub(super) struct Process {
    pub(super) phase: Phase,
    incarnation: u64,
    is_suspended: bool,
    has_migrated_definition: bool,
    is_automatic: bool,
    pub(super) image: u64,
    /// The version of the disk that its memory belongs to.
    disk: u64,
    /// Its images have been observed.
    pub(super) has_run: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lack {
    Name,
    File,
    Network,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Domain {
    pub(super) definition: Option<u64>,
    pub(super) firmware: u64,
    /// The version of the disk that it belongs to.
    pub(super) saved_memory: Option<u64>,
    pub(super) process: Option<Process>,
    pub(super) fails_to_start: bool,
    /// What keeps it from starting here, and can be seen in advance.
    pub(super) lack: Option<Lack>,
}

#[derive(Default)]
pub(super) struct Host {
    pub(super) is_on: bool,
    pub(super) can_resume: bool,
    /// Nothing stops its guests during an outage, as if its service were dead.
    pub(super) never_suspends: bool,
    pub(super) silent_since_s: Option<u64>,
    /// It has lost only the LUN, and has no `on_evict`.
    pub(super) answers: bool,
    pub(super) service: Option<Scheduler>,
    pub(super) memory_bytes: u64,
    pub(super) domains: BTreeMap<usize, Domain>,
    incarnation: u64,
    is_awaited: bool,
    /// What the service has planned, and not yet claimed.
    plan: Vec<usize>,
}

#[derive(Clone, Default)]
pub(super) struct Vm {
    pub(super) stored_definition: u64,
    pub(super) stored_firmware: u64,
    pub(super) restored_firmware: u64,
    pub(super) disk: u64,
    /// The user has stopped it, and the hook has recorded that.
    pub(super) must_stay_off: bool,
    /// It was recorded as running, and no user has stopped it since.
    pub(super) must_run: bool,
    pub(super) launches_s: Vec<u64>,
    pub(super) attempts: u32,
    /// The images that a running QEMU has left. `history` is what Luna knows of that.
    pub(super) left_images: BTreeSet<u64>,
    pub(super) history: Images,
    /// Neither its definition nor its history can be written.
    pub(super) is_store_full: bool,
    /// What replication at this site knows.
    pub(super) site: Site,
    /// It runs at the other site, or the LUN has lost its latest writes.
    pub(super) is_superseded: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Writes {
    pub(super) records: u64,
    pub(super) states: u64,
    pub(super) presence: u64,
}

#[derive(Default)]
pub(super) struct World {
    pub(super) now_s: u64,
    pub(super) hosts: Vec<Host>,
    pub(super) vms: Vec<Vm>,
    pub(super) cluster: Cluster,
    pub(super) writes: Writes,
    pub(super) is_traced: bool,
    pub(super) has_quick_restart: bool,
    pub(super) priority_delay_ms: u64,
    /// That of each VM.
    pub(super) obstacle: Option<Obstacle>,
    /// As on a real volume, QEMU locks its images, and a host does not resume one that another host has opened for writing.
    pub(super) guards_images: bool,
    /// The times of the disks are of no use.
    pub(super) has_wrong_clocks: bool,
    /// The image that each version of a definition names, unless that is image 0.
    pub(super) images: BTreeMap<u64, u64>,
    /// The base of each overlay.
    pub(super) bases: BTreeMap<u64, u64>,
    version: u64,
}

impl World {
    /// VM `n` has 1 GiB, and has long been running on host `n % hosts`.
    pub(super) fn running(hosts: usize, vms: usize) -> Self {
        let mut world = Self { vms: vec![Vm::default(); vms], ..Self::default() };
        for host in 0..hosts {
            world.hosts.push(Host { memory_bytes: 64 * GIB, ..Host::default() });
            world.connect(host);
        }
        for vm in 0..vms {
            world.domain(vm % hosts, vm).definition = Some(world.new_version());
            world.prepare(vm % hosts, vm, Phase::Prepared);
        }
        world.pass(2);
        world.now_s += 3600;
        world.pass(1);
        world
    }

    pub(super) fn new_version(&mut self) -> u64 {
        self.version += 1;
        self.version
    }

    pub(super) fn domain(&mut self, host: usize, vm: usize) -> &mut Domain {
        self.hosts[host].domains.entry(vm).or_default()
    }

    pub(super) fn record(&mut self, vm: usize) -> &mut Record {
        self.cluster.records.entry(vm.to_string()).or_default()
    }

    pub(super) fn process(&self, host: usize, vm: usize) -> Option<&Process> {
        self.hosts[host].domains.get(&vm)?.process.as_ref()
    }

    pub(super) fn phase(&self, host: usize, vm: usize) -> Option<Phase> {
        self.process(host, vm).map(|process| process.phase)
    }

    pub(super) fn enter(&mut self, host: usize, vm: usize, phase: Phase) {
        let incarnation = self.hosts[host].incarnation;
        let new = Process {
            phase,
            incarnation,
            is_suspended: false,
            has_migrated_definition: false,
            is_automatic: phase == Phase::Claimed,
            image: 0,
            disk: 0,
            has_run: matches!(phase, Phase::Incoming { .. }),
        };
        self.domain(host, vm).process.get_or_insert(new).phase = phase;
        if self.is_traced {
            let Domain { definition, firmware, .. } = self.domain(host, vm);
            println!("VM {vm}, host {host}: {phase:?} with definition {definition:?} and firmware {firmware}");
        }
    }

    /// The host on which the processors of the guest run.
    pub(super) fn runner(&self, vm: usize) -> Option<usize> {
        let runs = |process: &Process| matches!(process.phase, Phase::Launched | Phase::Running) && !process.is_suspended;
        let mut runners = (0..self.hosts.len()).filter(|host| self.process(*host, vm).is_some_and(runs));
        let runner = runners.next();
        assert_eq!(runners.next(), None, "VM {vm} runs twice");
        assert!(runner.is_none_or(|host| self.process(host, vm).unwrap().disk == self.vms[vm].disk), "VM {vm} continues on a changed disk");
        runner
    }

    /// The hosts on which a QEMU has the disk open and working.
    pub(super) fn writers(&self, vm: usize) -> Vec<usize> {
        let is_open = |host: &usize| matches!(self.phase(*host, vm), Some(Phase::Launched | Phase::Running));
        (0..self.hosts.len()).filter(|host| self.is_member(*host)).filter(is_open).collect()
    }

    pub(super) fn is_connected(&self, host: usize) -> bool {
        self.hosts[host].is_on && self.hosts[host].silent_since_s.is_none()
    }

    fn is_member(&self, host: usize) -> bool {
        self.cluster.members.contains(&host.to_string())
    }

    pub(super) fn change<T>(&mut self, host: usize, vm: usize, change: impl FnOnce(&mut Record, &Actor) -> T) -> T {
        assert!(self.is_connected(host));
        let members = std::mem::take(&mut self.cluster.members);
        let Host { can_resume, incarnation, .. } = self.hosts[host];
        let membership = Membership { slot: host as u16, incarnation };
        let actor = Actor { host: host.to_string(), can_resume, membership, members, now_ms: self.now_s as i64 * 1000 };
        let before = self.record(vm).clone();
        let result = change(self.record(vm), &actor);
        if before != *self.record(vm) {
            self.writes.records += 1;
            if self.is_traced {
                let Record { home, instances, stale, is_wanted, .. } = self.record(vm);
                println!("VM {vm}, host {host}: home {home}, stale {stale:?}, wanted {is_wanted}, {instances:?}");
            }
        }
        self.cluster.members = actor.members;
        result
    }

    pub(super) fn isolate(&mut self, host: usize) {
        self.hosts[host].silent_since_s.get_or_insert(self.now_s);
    }

    pub(super) fn power_off(&mut self, host: usize) {
        self.isolate(host);
        self.hosts[host].is_on = false;
        self.hosts[host].domains.values_mut().for_each(|domain| domain.process = None);
        self.kill_service(host);
    }

    pub(super) fn kill_service(&mut self, host: usize) {
        self.hosts[host].service = None;
        self.hosts[host].plan.clear();
        for process in self.hosts[host].domains.values_mut().filter_map(|domain| domain.process.as_mut()) {
            if matches!(process.phase, Phase::Claimed | Phase::Installed) {
                process.phase = Phase::Ended(Ending::FailedStart);
            }
        }
    }

    pub(super) fn evict(&mut self, host: usize) {
        self.cluster.members.remove(&host.to_string());
        self.cluster.receivers.remove(&host.to_string());
    }

    /// Boots a host or ends its outage, and starts its service.
    pub(super) fn connect(&mut self, number: usize) {
        let rejoins = !self.is_member(number) || !self.hosts[number].is_on;
        let host = &mut self.hosts[number];
        host.is_on = true;
        host.is_awaited = false;
        host.answers = false;
        host.silent_since_s = None;
        host.service.get_or_insert_default();
        if !rejoins {
            return;
        }
        host.incarnation += 1;
        for (vm, process) in host.domains.iter_mut().filter_map(|(vm, domain)| Some((*vm, domain.process.as_mut()?))) {
            let notices_rival = self.guards_images && process.disk != self.vms[vm].disk;
            process.phase = match process.phase {
                Phase::Running if host.can_resume && !notices_rival => continue,
                Phase::Claimed | Phase::Installed | Phase::Left | Phase::Ended(_) => continue,
                // QEMU's own locks decide a start that has waited through an eviction.
                Phase::Requested | Phase::Prepared => Phase::Ended(Ending::FailedStart),
                _ => Phase::Ended(Ending::Interrupted(Cause::Crash)),
            };
        }
        self.evict(number);
        self.cluster.members.insert(number.to_string());
    }

    /// The hook, before a start or an incoming migration.
    pub(super) fn prepare(&mut self, host: usize, vm: usize, phase: Phase) -> bool {
        if self.phase(host, vm) != Some(Phase::Requested) && self.record(vm).concerns(&host.to_string()) {
            self.account(host, vm);
        }
        if phase == Phase::Prepared {
            let definition = self.domain(host, vm).definition;
            let facts = self.facts(host, vm, definition);
            let Ok(firmware) = self.change(host, vm, |record, actor| record.admit(actor, Starter::User, &facts)) else { return false };
            if firmware != Firmware::Own {
                self.domain(host, vm).firmware = self.vms[vm].stored_firmware;
            }
        } else {
            self.change(host, vm, Record::admit_incoming);
            self.domain(host, vm).saved_memory = None;
        }
        self.enter(host, vm, phase);
        true
    }

    /// What the hook and the service share.
    pub(super) fn account(&mut self, host: usize, vm: usize) -> Option<Chore> {
        let domain = self.domain(host, vm).clone();
        let incarnation = self.hosts[host].incarnation;
        let run = match self.phase(host, vm) {
            None => Run::Absent,
            Some(Phase::Running | Phase::Launched) => Run::Running,
            Some(Phase::Ended(ending)) => Run::Ended(ending),
            Some(_) => Run::InTransition,
        };
        let local = Local {
            run,
            profile: (domain.definition.is_some() || run == Run::Running).then(|| Profile {
                memory_bytes: GIB,
                obstacle: self.obstacle.clone(),
                ..Profile::default()
            }),
            has_migrated_definition: domain.process.as_ref().is_some_and(|process| process.has_migrated_definition),
            has_rejoined: domain.process.as_ref().is_some_and(|process| process.incarnation != incarnation),
        };
        let duties = self.change(host, vm, |record, actor| record.account(actor, &local));
        if run == Run::Running && self.record(vm).home == host.to_string() {
            self.observe_images(host, vm);
        }
        let Vm { stored_definition, stored_firmware, is_store_full, restored_firmware, .. } = &mut self.vms[vm];
        let definition = domain.definition.filter(|_| duties.saves_definition && !*is_store_full);
        // The store keeps what a restore has put there, unless the VM has run since.
        let is_restored = run == Run::Absent && *stored_firmware == *restored_firmware && domain.firmware < *restored_firmware;
        let firmware = (duties.saves_firmware && local.profile.is_some() && !is_restored).then_some(domain.firmware);
        for (stored, saved) in [(stored_definition, definition), (stored_firmware, firmware)] {
            let Some(saved) = saved.filter(|saved| saved != stored) else { continue };
            assert!(saved > *stored, "host {host} replaces the state of VM {vm} with an older one");
            *stored = saved;
            self.writes.states += 1;
        }
        match run {
            Run::Ended(_) => self.domain(host, vm).process = None,
            Run::Running if duties.chore != Some(Chore::Kill) => {
                self.domain(host, vm).process.as_mut().unwrap().incarnation = incarnation;
                self.vms[vm].must_run = true;
                self.vms[vm].must_stay_off = false;
            }
            _ => {}
        }
        duties.chore
    }

    fn install(&mut self, host: usize, vm: usize) {
        let Vm { stored_definition, stored_firmware, .. } = self.vms[vm];
        let is_running = self.phase(host, vm) == Some(Phase::Running);
        let is_home = self.record(vm).home == host.to_string();
        let domain = self.domain(host, vm);
        domain.definition = Some(stored_definition);
        domain.saved_memory.take_if(|_| !is_home);
        if !is_running {
            domain.firmware = stored_firmware;
        }
    }

    fn launch(&mut self, host: usize, number: usize) {
        let domain = self.domain(host, number).clone();
        self.vms[number].attempts += 1;
        let is_locked = self.guards_images && !self.writers(number).is_empty();
        if domain.fails_to_start || domain.lack.is_some() || is_locked {
            return self.enter(host, number, Phase::Ended(Ending::FailedStart));
        }
        assert!(self.record(number).lists(&host.to_string()), "VM {number} starts on a host that is not listed");
        let disk = self.new_version();
        let image = self.image_of(domain.definition);
        let is_forced = self.record(number).is_forced;
        let vm = &mut self.vms[number];
        let is_automatic = domain.process.unwrap().is_automatic;
        assert!(!(vm.must_stay_off && is_automatic), "VM {number} was stopped by the user");
        assert!(!(vm.is_superseded && is_automatic), "VM {number} is restarted from outdated disks");
        assert!(!matches!(vm.site, Site::Standby(_)), "VM {number} starts at the standby site");
        assert!(!vm.left_images.remove(&image) || is_forced, "VM {number} starts on an image that it has left");
        assert!(domain.definition >= Some(vm.stored_definition), "VM {number} starts from an outdated definition");
        assert!(domain.firmware >= vm.stored_firmware, "VM {number} starts with an outdated TPM");
        assert!(domain.saved_memory.is_none_or(|saved| saved == vm.disk), "VM {number} starts from outdated memory");
        vm.disk = disk;
        vm.launches_s.push(self.now_s);
        self.domain(host, number).saved_memory = None;
        self.enter(host, number, Phase::Launched);
        let process = self.domain(host, number).process.as_mut().unwrap();
        process.image = image;
        process.disk = disk;
    }

    fn finish_migration(&mut self, source: usize, host: usize, vm: usize, is_persistent: bool) {
        if self.runner(vm) != Some(source) || self.phase(source, vm) != Some(Phase::Running) || !self.is_connected(source) {
            return self.enter(host, vm, Phase::Ended(Ending::Deliberate));
        }
        let original = self.domain(source, vm).clone();
        let domain = self.domain(host, vm);
        domain.firmware = original.firmware;
        let Process { image, disk, .. } = original.process.unwrap();
        domain.process.as_mut().unwrap().image = image;
        domain.process.as_mut().unwrap().disk = disk;
        if is_persistent {
            domain.definition = original.definition;
            domain.process.as_mut().unwrap().has_migrated_definition = true;
        }
        self.enter(source, vm, Phase::Left);
        self.enter(host, vm, Phase::Running);
    }

    /// The next step of a start or a migration.
    pub(super) fn advance(&mut self, host: usize, vm: usize) {
        let is_suspended = self.process(host, vm).is_some_and(|process| process.is_suspended);
        match self.phase(host, vm).filter(|_| self.is_connected(host) && !is_suspended) {
            Some(Phase::Claimed) => {
                if !self.record(vm).is_current_on(&host.to_string()) || self.domain(host, vm).definition.is_none() {
                    self.install(host, vm);
                }
                self.enter(host, vm, Phase::Installed);
            }
            Some(Phase::Installed) if self.change(host, vm, Record::admit_installed) => self.enter(host, vm, Phase::Requested),
            Some(Phase::Requested) if self.prepare(host, vm, Phase::Prepared) => {}
            Some(Phase::Installed | Phase::Requested) => self.enter(host, vm, Phase::Ended(Ending::FailedStart)),
            Some(Phase::Prepared) => self.launch(host, vm),
            Some(Phase::Launched) => {
                self.enter(host, vm, Phase::Running);
                self.account(host, vm);
            }
            Some(Phase::Incoming { source, is_persistent }) => self.finish_migration(source, host, vm, is_persistent),
            Some(Phase::Left) => self.enter(host, vm, Phase::Ended(Ending::Migrated)),
            _ => {}
        }
    }

    /// One round of a service, up to its plan.
    pub(super) fn serve(&mut self, host: usize) {
        let silence_s = |name: &String| self.hosts[name.parse::<usize>().unwrap()].silent_since_s.map_or(0, |since_s| self.now_s - since_s);
        let mute_ms = |name: &String| if self.hosts[name.parse::<usize>().unwrap()].answers { 0 } else { silence_s(name) * 1000 };
        let peer = |name: &String| Peer {
            name: name.clone(),
            silent_ms: Some(silence_s(name) * 1000),
            is_absent: silence_s(name) > LATE_S,
            mute_ms: mute_ms(name),
        };
        let peers: Vec<Peer> = self.cluster.members.iter().map(peer).collect();
        let is_connected = self.is_connected(host);
        if !is_connected || self.hosts[host].service.is_none() {
            return;
        }
        for peer in peers.iter().filter(|peer| self.has_quick_restart && peer.rest_ms(QUICK_RESTART_MS) == Some(0)) {
            self.hosts[peer.name.parse::<usize>().unwrap()].is_awaited |=
                self.cluster.replaceable_by(&host.to_string()).contains(&peer.name);
        }
        let has_work = peers.iter().any(|peer| peer.is_absent) && self.cluster.has_work(&self.cluster.members, self.now_s as i64 * 1000);
        let limits = Limits {
            fencing_ms: 16_400,
            quick_restart_ms: self.has_quick_restart.then_some(QUICK_RESTART_MS),
            priority_delay_ms: self.priority_delay_ms,
        };
        let scheduler = self.hosts[host].service.as_mut().unwrap();
        if !scheduler.observe(&peers, has_work, limits, self.now_s * 1000) {
            return;
        }
        let is_renewal = scheduler.take_renewal();
        let capacity =
            Capacity { memory_bytes: self.hosts[host].memory_bytes, volumes: BTreeSet::new(), refusals: self.refusals(host, is_renewal) };
        if self.cluster.receivers.insert(host.to_string(), capacity.clone()) != Some(capacity) || is_renewal {
            self.writes.presence += 1;
        }
        if !Rule::Patience.applies() {
            peers.iter().filter(|peer| peer.is_absent).for_each(|peer| self.hosts[peer.name.parse::<usize>().unwrap()].is_awaited = true);
        }
        for vm in Vec::from_iter(self.hosts[host].domains.keys().copied()) {
            match self.account(host, vm) {
                Some(Chore::Kill) => self.enter(host, vm, Phase::Ended(Ending::Interrupted(Cause::Crash))),
                Some(Chore::Install) => {
                    self.install(host, vm);
                    self.change(host, vm, |record, actor| record.note_installed(&actor.host));
                }
                Some(Chore::Retire) => {
                    self.domain(host, vm).definition = None;
                    self.domain(host, vm).saved_memory = None;
                }
                Some(Chore::Forget) => panic!("VM {vm} is forgotten, although no user has undefined it"),
                None => {}
            }
        }
        let plan = self.hosts[host].service.as_mut().unwrap().starts(&self.cluster, &host.to_string(), self.now_s as i64 * 1000);
        self.hosts[host].plan = plan.iter().map(|uuid| uuid.parse().unwrap()).collect();
    }

    pub(super) fn claim(&mut self, host: usize) {
        for vm in std::mem::take(&mut self.hosts[host].plan) {
            let may_start = self.is_connected(host) && self.phase(host, vm).is_none() && self.refusal(host, vm).is_none();
            if may_start && self.change(host, vm, Record::claim) == Claim::Granted {
                self.enter(host, vm, Phase::Claimed);
            }
        }
    }

    /// Lets a second pass for the membership and for the threads that suspend VMs.
    pub(super) fn tick(&mut self) {
        self.now_s += 1;
        let has_survivor = (0..self.hosts.len()).any(|host| self.is_connected(host));
        for number in 0..self.hosts.len() {
            let host = &mut self.hosts[number];
            let silent_s = host.silent_since_s.map_or(0, |since_s| self.now_s - since_s);
            let contact =
                if silent_s >= SHORT_LIMIT_S && !host.answers { Contact::Isolated { is_replaced: false } } else { Contact::Member };
            for process in host.domains.values_mut().filter_map(|domain| domain.process.as_mut()) {
                let is_guest = matches!(process.phase, Phase::Launched | Phase::Running) && !host.never_suspends;
                let has_rejoined = process.incarnation != host.incarnation;
                process.is_suspended = is_guest && treatment(&[contact], process.is_suspended, has_rejoined) == Treatment::Suspend;
            }
            let limit_s = match (host.is_awaited, host.answers) {
                (true, _) => LEASE_S,
                (false, false) => FAILOVER_S,
                (false, true) => u64::MAX,
            };
            if has_survivor && silent_s >= limit_s {
                self.evict(number);
            }
        }
    }

    /// Everything takes one step in each second.
    pub(super) fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.tick();
            for host in 0..self.hosts.len() {
                Vec::from_iter(self.hosts[host].domains.keys().copied()).into_iter().for_each(|vm| self.advance(host, vm));
                self.serve(host);
                self.claim(host);
            }
        }
    }
}
