//! Mounts and unmounts a volume: starts and stops all parts of a host in the right order.
//!
//! Mounting: open the LUN, read the superblock, listen for other hosts, join the cluster (this may include the recovery of failed hosts),
//! open the LUN again under the client name of this slot, test fencing, open the journal, start the file system, mount through FUSE.
//! Unmounting is the reverse. The journal is closed clean before the LEAVE record is written.
//!
//! Invariants: before this host is a member, it writes only heartbeats, registers, records and replays. It does not mount a volume that is
//! being repaired: it checks the repair mark before it joins, and again when its own heartbeat is on the LUN, so that it or the repair
//! sees the other.

use crate::activity::Activity;
use crate::attach::{self, ClusterContext};
use crate::control::Control;
use crate::departure::Departure;
use crate::disks::{self, AttachedDisks};
use crate::error::NodeError;
use crate::fence::{FenceCapability, Fencer};
use crate::first_map::{self, Questions};
use crate::host::{DiskJob, Host, Notice, RouterInput, now_ms};
use crate::luns::{self, HeldLuns, ReleaseOnDrop};
use crate::mail::Mail;
use crate::network;
use crate::noise::Keys;
use crate::options::{self, MountOptions};
use crate::peers::Peers;
use crate::shell::{self, ClusterDisk, Recovery};
use crate::site::{MountState, RunningFs};
use crossbeam_channel::{Receiver, Sender, unbounded};
use luna_cluster as cluster;
use luna_dlm::{LockCache, PosixClient};
use luna_format::cluster::{FENCE_LEASE, FENCE_WATCHDOG, Settings};
use luna_format::superblock::{COMPAT_NEWEST_LEVEL, Superblock};
use luna_format::{BLOCK_U64, BlockNo, Incarnation, Slot, VolumeId};
use luna_fs::fuse::{FuseMount, FuseOptions};
use luna_fs::mount::Fs;
use luna_fs::volume::reaper::Reaper;
use luna_fs::{Volume, VolumeConfig};
use luna_journal::Journal;
use luna_lun::span::Span;
use luna_lun::{Disk, LunSpec, OpenOptions, Reminder};
use parking_lot::Mutex;
use std::net::TcpListener;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long the first mount of a volume waits until its feature level is stored.
const LEVEL_MS: u64 = 2000;
/// Interval of the router's ticks, and of short waits.
const TICK: Duration = Duration::from_millis(20);
/// Time limit for joining, in addition to twice the time W.
const JOIN_SLACK: Duration = Duration::from_secs(60);
/// How long a mount waits until all group headers are read, so that statfs is right from the first call. Not longer, because the lock of a
/// group may belong to a failed host.
const FIRST_READ: Duration = Duration::from_secs(1);
/// If joining takes longer, the user is told why.
const REPORT_AFTER: Duration = Duration::from_secs(2);
/// How often the LUNs of the volume may change while this host joins.
const MAP_CHANGES: u32 = 100;
/// Time for the paths of a SAN to fail over. The usual time-outs of the kernel are up to one minute.
const FAILOVER: Duration = Duration::from_secs(75);
/// Time limit for leaving the cluster. After it, the other hosts recover this one.
const LEAVE: Duration = Duration::from_secs(10);

enum JoinResult {
    Joined(Slot, Incarnation),
    Refused(String),
}

/// A mounted volume. Dropping it does not unmount; call [`Self::wait`].
pub struct MountedHost {
    mount: Arc<MountState>,
    fuse: Arc<FuseMount>,
    left: Receiver<()>,
    control: Control,
    luns: ReleaseOnDrop,
}

/// Mounts a volume. Returns when the directory is usable.
pub fn mount(mut options: MountOptions) -> Result<MountedHost, NodeError> {
    if let LunSpec::Path(path) = &mut options.lun {
        // The LUN is opened several times from here on. udev may let a symbolic link lead to a copy of it meanwhile.
        *path = path.canonicalize().map_err(NodeError::system("cannot find the LUN"))?;
    }
    for _ in 0..MAP_CHANGES {
        match mount_once(options.clone()) {
            Err(NodeError::Refused(reason)) if reason == cluster::MAP_CHANGED => {}
            result => return result,
        }
    }
    Err(NodeError::Refused(cluster::MAP_CHANGED.into()))
}

fn mount_once(mut options: MountOptions) -> Result<MountedHost, NodeError> {
    let (report, name) = (options.report, options.source.clone());
    let reminder = Reminder::new(move || report(&format!("waiting for {name}: no reply; check its paths")));
    let volume = luns::find(&options)?;
    let first = volume.span(&mut |_, spec| luns::open(&options, spec, OpenOptions::default()))?;
    let (volume_id, sb) = luna_label::superblock::read_superblock_to_write(&*first)?;
    let found = attach::scan_members(&*first, volume_id, &sb, &options.name)?;
    drop(reminder);
    let nonce = fastrand::u64(1..);
    let at = ClusterContext { layout: cluster::ClusterLayout::of(volume_id, &sb), nonce };
    let held = ReleaseOnDrop(HeldLuns::take(&options, (&volume, sb.lun_id), (&*first, &found), at)?);
    if held.0.has_reservation() {
        options.timing.away_ms = FAILOVER.as_millis() as u64;
    }
    let unnamed = held.0.span(volume.map.as_ref(), &mut |lun| lun.open_unnamed(&options))?;
    reject_if_under_repair(&options, &*unnamed)?;
    let (want, have) = (sb.total_blocks * BLOCK_U64, unnamed.geometry().size_bytes);
    if want > have {
        return Err(NodeError::TooSmall { want, have });
    }
    let listener = options::listen(options.listen).map_err(NodeError::system("cannot listen for other hosts (--listen)"))?;
    let (mount, joined, left) = start_cluster(options, (volume_id, sb, nonce), Arc::clone(&unnamed), listener, &held.0)?;
    let (slot, incarnation) = match join(&mount, &joined, &found.settings) {
        Ok(member_id) => member_id,
        Err(e) => {
            stop_threads(&mount);
            stop_watchdog_when_idle(&mount);
            return Err(e);
        }
    };
    // check again: this host's heartbeat and JOIN are on the LUN now, so either a repair sees them, or this host sees its mark
    let started = reject_if_under_repair(&mount.options, &*unnamed)
        .and_then(|()| reject_if_replaced(&*unnamed, mount.volume_id))
        .and_then(|()| reconnect_with_name(&mount, &unnamed, (slot, incarnation)))
        .and_then(|(data, beats)| start_fs(&mount, &data, &beats, slot, incarnation));
    match started {
        Ok((fuse, control)) => {
            store_fence_setting(&mount, &found.settings);
            if found.is_new && sb.compat & COMPAT_NEWEST_LEVEL != 0 {
                use_newest_level(&mount);
            }
            Ok(MountedHost { mount, fuse: Arc::new(fuse), left, control, luns: held })
        }
        Err(e) => {
            let _ = leave(&mount, &left);
            stop_threads(&mount);
            mount.fencer.target.leave(slot, incarnation);
            stop_watchdog_when_idle(&mount);
            Err(e)
        }
    }
}

fn reject_if_under_repair(o: &MountOptions, disk: &dyn Disk) -> Result<(), NodeError> {
    if luna_label::superblock::is_marked(disk)? {
        return Err(NodeError::UnderRepair { lun: o.source.clone() });
    }
    Ok(())
}

/// `luna mkfs`, or another volume, may have taken the LUN since this host has read what is on it.
fn reject_if_replaced(disk: &dyn Disk, volume: VolumeId) -> Result<(), NodeError> {
    let is_same = luna_label::superblock::read_superblock(disk)?.0 == volume;
    if is_same { Ok(()) } else { Err(NodeError::Refused("another volume was made on this LUN at this moment; mount it again".into())) }
}

/// After JOIN: opens new connections with the client name of this slot and incarnation, so that the target can fence this host. Returns the
/// volume for the file system (with the lease gate) and for the cluster's blocks (without).
fn reconnect_with_name(
    mount: &MountState,
    unnamed: &Arc<Span>,
    member_id: (Slot, Incarnation),
) -> Result<(Arc<Span>, Arc<Span>), NodeError> {
    let (options, gate) = (&mount.options, mount.host.gate());
    let map = crate::map::current(mount, unnamed)?;
    let data = mount.luns.span(map.as_ref(), &mut |lun| lun.open(options, member_id, Some(Arc::clone(gate))))?;
    let beats = mount.luns.span(map.as_ref(), &mut |lun| lun.open(options, member_id, None))?;
    mount.cluster_disk.change(Arc::clone(&beats));
    let _ = mount.named_disk.set(Arc::clone(&data) as _);
    let _ = mount.data.set(Arc::clone(&data));
    mount.announce(|known| known.map = map.map_or(0, |map| map.version as u32));
    // a replay that started before JOIN still uses the unnamed connection, over which the target could not fence this host
    mount.cluster_disk.wait_for_replays();
    if matches!(mount.fencer.self_test(member_id.0, member_id.1), FenceCapability::Reservation | FenceCapability::Target) {
        mount.host.post(RouterInput::Cluster(cluster::Input::NamedAtTarget));
    }
    Ok((data, beats))
}

type Started = (Arc<MountState>, Receiver<JoinResult>, Receiver<()>);

/// Starts the membership core, the router and their threads, and requests to join.
fn start_cluster(
    options: MountOptions,
    (volume_id, sb, nonce): (VolumeId, Superblock, u64),
    unnamed: Arc<Span>,
    listener: TcpListener,
    luns: &Arc<HeldLuns>,
) -> Result<Started, NodeError> {
    let addresses = options::announced(&listener).map_err(NodeError::system("cannot find the addresses of this host"))?;
    let keys = Keys::new(volume_id, &sb.link_secret).map_err(NodeError::system("cannot generate encryption keys"))?;
    let config = cluster::Config {
        layout: cluster::ClusterLayout::of(volume_id, &sb),
        timing: options.timing,
        name: options.name.clone(),
        host_id: options::host_id(&options.name),
        nonce,
        addresses,
        link_key: *keys.public(),
        wire: crate::wire::WIRE,
        level: luna_format::cluster::FEATURE_LEVEL,
        map: unnamed.map().map_or(0, |map| map.version),
    };
    let ((disk_tx, disk_rx), (notice_tx, notice_rx)) = (unbounded(), unbounded());
    let host = Host::new(cluster::Core::new(config, fastrand::u64(..)), disk_tx, notice_tx);
    let peers = Peers::new(keys, Arc::clone(&host) as _);
    host.set_peers(Arc::clone(&peers));
    network::start(&peers, listener).map_err(NodeError::system("cannot listen for other hosts"))?;
    let at = ClusterContext { layout: cluster::ClusterLayout::of(volume_id, &sb), nonce };
    let (cluster_disk, named_disk) = (ClusterDisk::new(unnamed, &sb), Arc::<OnceLock<Arc<dyn Disk>>>::default());
    luns.start_watchers(&host, &cluster_disk, at).map_err(NodeError::system("cannot start a thread"))?;
    let mount = Arc::new(MountState {
        volume_id,
        sb,
        host: Arc::clone(&host),
        peers,
        member_id: OnceLock::new(),
        fencer: fencer(&host, luns, &options),
        cluster_disk: Arc::clone(&cluster_disk),
        recovered: Mutex::default(),
        named_disk: Arc::clone(&named_disk),
        reservation: luns.first().and_then(|lun| lun.attachment.reservation.clone()),
        disks: AttachedDisks::new(luns.first().and_then(|lun| lun.attachment.claim.clone())),
        luns: Arc::clone(luns),
        data: OnceLock::new(),
        shape: AtomicU32::new(0),
        known_size: Mutex::default(),
        growing: Mutex::default(),
        trimming: Mutex::default(),
        questions: Questions::default(),
        progress: Mutex::default(),
        copying: Mutex::default(),
        context: at,
        label: crate::label::KnownLabel::default(),
        activity: Activity::default(),
        running: OnceLock::new(),
        stop: AtomicBool::new(false),
        departure: Departure::default(),
        options,
    });
    let (joined, left) = start_threads(&mount, named_disk, disk_rx, notice_rx)?;
    host.post(RouterInput::Cluster(cluster::Input::TimeOfDay(crate::activity::unix_ms())));
    host.post(RouterInput::Cluster(cluster::Input::Start));
    Ok((mount, joined, left))
}

fn fencer(host: &Arc<Host>, luns: &Arc<HeldLuns>, options: &MountOptions) -> Fencer {
    Fencer {
        host: Arc::clone(host),
        target: Arc::clone(luns) as _,
        timing: options.timing,
        program: options.fence_cmd.clone(),
        is_shared_disk: luns.has_shared_disk(),
        claims_disks: luns.claims_disks(),
        capability: Arc::default(),
        doubt: Arc::default(),
        results: Arc::default(),
    }
}

/// Starts the threads that execute the outputs of the router.
fn start_threads(
    mount: &Arc<MountState>,
    named_disk: Arc<OnceLock<Arc<dyn Disk>>>,
    jobs: Receiver<DiskJob>,
    notices: Receiver<Notice>,
) -> Result<(Receiver<JoinResult>, Receiver<()>), NodeError> {
    let (joined_tx, joined_rx) = unbounded();
    let (left_tx, left_rx) = unbounded();
    let (host, cluster_disk) = (&mount.host, &mount.cluster_disk);
    let (sb, volume_id, timing) = (mount.sb, mount.volume_id, mount.options.timing);
    let recovery = Recovery { host: Arc::clone(host), cluster_disk: Arc::clone(cluster_disk), named_disk, sb, volume_id, timing };
    for _ in 0..shell::LANES {
        let (h, disk, jobs) = (Arc::clone(host), Arc::clone(cluster_disk), jobs.clone());
        spawn("luna-beats", move || shell::serve_disk(&h, &disk, &jobs))?;
    }
    let s = Arc::clone(mount);
    spawn("luna-manager", move || manage(&s, &recovery, &notices, &joined_tx, &left_tx))?;
    let h = Arc::clone(host);
    spawn("luna-router", move || h.run(TICK))?;
    Ok((joined_rx, left_rx))
}

fn spawn(name: &str, f: impl FnOnce() + Send + 'static) -> Result<(), NodeError> {
    std::thread::Builder::new().name(name.into()).spawn(f).map_err(NodeError::system("cannot start a thread"))?;
    Ok(())
}

/// Waits until this host has joined.
fn join(mount: &MountState, joined: &Receiver<JoinResult>, settings: &Settings) -> Result<(Slot, Incarnation), NodeError> {
    let timing = mount.options.timing.with(settings);
    let (wait_ms, away_ms) = (timing.wait_ms(), timing.wait_ms().max(timing.away_ms));
    let timeout = Duration::from_millis(wait_ms + away_ms) + JOIN_SLACK;
    let early = joined.recv_timeout(REPORT_AFTER);
    if early.is_err() {
        let (hosts, cut_off) = mount.host.inspect(|c, _, _| (c.silent(), c.cut_off()));
        let seconds = |ms: u64| ms.div_ceil(1000);
        if !cut_off.is_empty() {
            let (names, seconds) = (cut_off.join(", "), seconds(away_ms));
            (mount.options.report)(&format!("{names} still runs, but does not reach the LUN; waiting up to {seconds} s for its paths"));
        } else if !hosts.is_empty() {
            let (names, seconds) = (hosts.join(", "), seconds(wait_ms));
            (mount.options.report)(&format!("{names} did not unmount; waiting up to {seconds} s, until they can write no more"));
        }
    }
    match early.or_else(|_| joined.recv_timeout(timeout)) {
        Ok(JoinResult::Joined(slot, incarnation)) => {
            let _ = mount.member_id.set((slot, incarnation));
            Ok((slot, incarnation))
        }
        Ok(JoinResult::Refused(reason)) => Err(NodeError::Refused(reason)),
        Err(_) => Err(NodeError::JoinTimeout(timeout.as_secs())),
    }
}

/// The manager thread: executes the notices of the router.
fn manage(mount: &Arc<MountState>, recovery: &Recovery, notices: &Receiver<Notice>, joined: &Sender<JoinResult>, left: &Sender<()>) {
    for n in notices {
        match n {
            Notice::Joined(slot, incarnation) => drop(joined.send(JoinResult::Joined(slot, incarnation))),
            Notice::Refused(reason) => drop(joined.send(JoinResult::Refused(reason))),
            Notice::Left => drop(left.send(())),
            Notice::Fence(slot, incarnation, at_target) => mount.fencer.fence(slot, incarnation, at_target),
            Notice::Replay(slot, incarnation, epoch) => recovery.replay(slot, incarnation, epoch),
            Notice::Recovered(slot, incarnation) => {
                tracing::info!(slot, incarnation, "failed host is recovered");
                let mut early = mount.recovered.lock();
                match mount.running.get() {
                    Some(r) => r.reaper.sweep(slot),
                    None => early.push(slot),
                }
            }
            Notice::Space(news) => {
                if let Some(v) = mount.volume() {
                    luna_fs::volume::apply_news(v, &news);
                }
            }
            Notice::Activity(slot, incarnation, news) => {
                if !first_map::receive(mount, slot, &news) {
                    mount.activity.receive((slot, incarnation), &news);
                }
            }
            Notice::Epoch(epoch) => {
                if let Some(v) = mount.volume() {
                    v.epoch.store(epoch, Ordering::Relaxed);
                }
            }
            Notice::Evicted(reason) => {
                tracing::error!(reason, "this host was evicted from the volume; unmount and mount again");
                mount.peers.stop();
                if let Some(r) = mount.running.get() {
                    r.volume.withdraw(&reason);
                    r.posix.withdraw();
                    let fs = Arc::clone(&r.fs);
                    let _ = spawn("luna-drop-pages", move || fs.drop_pages());
                }
                announce_drained(mount);
                let _ = joined.send(JoinResult::Refused(reason));
                let _ = left.send(());
            }
        }
    }
}

/// After an eviction: announces in the last heartbeat that no request of this host is in flight. Then the other hosts need not wait until
/// its lease has expired. The lease gate is closed, so no new requests are sent. If it is not certain that all requests have completed,
/// nothing is announced.
fn announce_drained(mount: &Arc<MountState>) {
    let s = Arc::clone(mount);
    let _ = spawn("luna-drain", move || {
        // only within this time: later the slot, and so its heartbeat block, may belong to another host
        let until = now_ms() + s.options.timing.pause_ms;
        while let Some(r) = s.running.get().filter(|_| now_ms() < until && !s.stop.load(Ordering::Acquire)) {
            // check the core before the disks: a core that is quiet after the eviction sends no more requests
            let is_quiet = s.host.inspect(|c, _, _| c.is_quiet());
            let disks = [
                s.cluster_disk.is_drained(),
                r.volume.disk.is_drained(),
                r.volume.queue.is_drained(),
                !s.disks.may_write(),
                s.copies_are_over(),
            ];
            if is_quiet && disks == [true; 5] {
                tracing::info!("no request of this host is in flight; telling the other hosts");
                return s.host.post(RouterInput::Cluster(cluster::Input::Drained));
            }
            std::thread::sleep(TICK);
        }
    });
}

fn fuse_options(o: &MountOptions) -> FuseOptions {
    FuseOptions {
        suid: !o.nosuid,
        dev: !o.nodev,
        exec: !o.noexec,
        follow: !o.nosymfollow,
        read_only: o.read_only,
        source: o.source.clone(),
        ..FuseOptions::default()
    }
}

/// Opens the journal, starts the file system and mounts it. This host must be a member.
fn start_fs(
    mount: &Arc<MountState>,
    data: &Arc<Span>,
    beats: &Arc<Span>,
    slot: Slot,
    incarnation: Incarnation,
) -> Result<(FuseMount, Control), NodeError> {
    let lun = data.as_lun();
    let locks = LockCache::new(Arc::clone(&mount.host) as _);
    let posix = PosixClient::new(slot, Arc::clone(&mount.host) as _);
    mount.host.set_locks(Arc::clone(&locks), Arc::clone(&posix));
    // read the superblock after joining: from now on a growing volume waits for this host, so this version is not outdated
    let (id, version, sb) = luna_label::superblock::newest_superblock_to_write(&*lun.disk)?;
    mount.shape.store(u32::try_from(version).unwrap_or(u32::MAX), Ordering::Release);
    provide_space(mount, beats, (id, sb.journal_region(slot), slot));
    let journal = Journal::open(Arc::clone(&lun.disk), id, sb.journal_region(slot), slot, incarnation)?;
    let epoch = mount.host.inspect(|c, _, _| c.epoch());
    let discard = mount.options.discard;
    let volume =
        Volume::new(VolumeConfig { sb, id, slot, epoch, disk: lun.disk, queue: lun.queue, journal, locks: Arc::clone(&locks), discard });
    volume.provide_space();
    if let Some(map) = data.map() {
        crate::map::count_gone(&volume, &map);
    }
    let reaper = Reaper::start(Arc::clone(&volume)).map_err(NodeError::system("cannot start a thread"))?;
    let wake = Arc::clone(&reaper);
    let fs = Fs::new(Arc::clone(&volume), Arc::clone(&posix), Arc::new(move |ino| wake.wake(ino)));
    ask_the_cluster(&fs, mount);
    if mount.options.write_through {
        fs.write_through();
    }
    if mount.options.dirsync {
        fs.sync_names();
    }
    locks.set_hooks(fs.hooks());
    let host = Arc::clone(&mount.host);
    volume.on_withdraw(Box::new(move |reason| {
        host.queue(RouterInput::Cluster(cluster::Input::Withdraw { reason: reason.to_owned() }));
        host.wake();
    }));
    let running = RunningFs { volume: Arc::clone(&volume), fs: Arc::clone(&fs), reaper: Arc::clone(&reaper), posix };
    let _ = mount.running.set(running);
    let s = Arc::clone(mount);
    spawn("luna-size", move || crate::grow::follow_size(&s))?;
    let s = Arc::clone(mount);
    spawn("luna-map", move || crate::map::follow(&s))?;
    let s = Arc::clone(mount);
    spawn("luna-mover", move || crate::mover::go_on(&s))?;
    // free the orphans of hosts that were recovered before the file system started
    for slot in std::mem::take(&mut *mount.recovered.lock()) {
        reaper.sweep(slot);
    }
    let mail = Mail::new(Arc::clone(beats) as _, sb, id, (slot, incarnation), Arc::clone(&mount.peers), Arc::clone(&mount.host));
    let s = Arc::clone(mount);
    spawn("luna-mail", move || mail.run(&s.stop))?;
    let s = Arc::clone(mount);
    spawn("luna-activity", move || crate::activity::run(&s))?;
    let s = Arc::clone(mount);
    let (read_tx, read_rx) = unbounded();
    spawn("luna-space", move || crate::space::run(&s, &read_tx))?;
    let _ = read_rx.recv_timeout(FIRST_READ);
    let o = &mount.options;
    let fuse = luna_fs::fuse::mount(&fs, &o.dir, &fuse_options(o)).map_err(NodeError::system("cannot mount through FUSE"))?;
    let s = Arc::clone(mount);
    let control = Control::start(fuse.device(), Arc::new(move |line: &str, client: &UnixStream| crate::status::answer(&s, line, client)));
    let control = control.map_err(NodeError::system("cannot open the control socket in /run/luna"))?;
    Ok((fuse, control))
}

/// Gives the journal of this host its space on a thin LUN, if it has none yet. It is used without that if the LUN is full already.
fn provide_space(mount: &MountState, beats: &Arc<Span>, (id, region, slot): (VolumeId, (BlockNo, u64), Slot)) {
    let gate = mount.host.gate();
    if gate.wait_until_open().is_err() {
        return;
    }
    // the disk for heartbeats does not wait for space
    let (disk, begun) = (gate.guard_at_once(Arc::clone(beats) as _), now_ms());
    match luna_journal::provide_space(&*disk, id, region, slot) {
        Ok(false) => {}
        Ok(true) => tracing::info!(ms = now_ms() - begun, "the journal of this slot has its space on the LUN now"),
        Err(error) => {
            tracing::warn!(%error, "the journal has no space of its own on the LUN; when the LUN is full, all changes of this host wait")
        }
    }
}

/// Tells the file system what the cluster knows: its level, and which hosts have failed.
fn ask_the_cluster(fs: &Fs, mount: &MountState) {
    let host = Arc::downgrade(&mount.host);
    let level = move || host.upgrade().map_or(0, |host| host.inspect(|c, _, _| c.settings().level));
    let _ = fs.feature_level.set(Box::new(level));
    fs.follow_level();
    let host = Arc::downgrade(&mount.host);
    let failed = |view: Option<&cluster::View>| view.is_some_and(|v| !v.dead.is_empty());
    let is_disturbed = move || host.upgrade().is_some_and(|h| !h.gate().is_open() || h.inspect(|_, _, view| failed(view)));
    let _ = fs.is_disturbed.set(Box::new(is_disturbed));
    let host = Arc::downgrade(&mount.host);
    let _ = fs.volume.newest_failure.set(Box::new(move || host.upgrade().map_or(0, |host| host.newest_failure())));
}

/// Leaves the cluster: writes back all metadata, closes the journal and waits for the LEAVE record. If that fails, the other hosts recover
/// this one; returns why.
fn leave(mount: &MountState, left: &Receiver<()>) -> Result<(), &'static str> {
    mount.departure.begin();
    // a copy to another LUN ends within one step
    let stopped = mount.growing.try_lock_for(LEAVE);
    // a late write of a copy could replace newer data, so this host must be fenced then
    let has_copied = stopped.is_some() && mount.copies_are_over();
    let has_trimmed = mount.trimming.try_lock_for(LEAVE).is_some();
    mount.host.post(RouterInput::Cluster(cluster::Input::LeaveRequested));
    let clean = match mount.running.get() {
        None => true,
        Some(r) => {
            r.reaper.stop();
            has_copied
                && has_trimmed
                && !r.fs.has_transfers()
                && !mount.disks.may_write()
                && r.volume.check_active().is_ok()
                && r.volume.checkpoint().is_ok()
                && r.volume.journal.close().is_ok()
        }
    };
    if clean {
        mount.host.post(RouterInput::Cluster(cluster::Input::JournalClean));
        if left.recv_timeout(LEAVE).is_err() {
            tracing::warn!("could not write the LEAVE record in time; the other hosts will recover this host");
            return Err("the record of its departure could not be written to the LUN in time");
        }
        // also the end after an eviction
        let is_out = mount.running.get().is_none_or(|r| r.volume.check_active().is_ok());
        return if is_out { Ok(()) } else { Err("the other hosts have evicted it before") };
    }
    tracing::warn!("the journal is not clean, or writes are in flight; the other hosts will fence and recover this host");
    Err("not all of its changes are on the LUN, or the LUN may still complete one of its writes")
}

/// Closes the lease gate if the mount is detached and this host has had no lease for [`LEAVE`]. Otherwise the unmount, and programs with
/// requests in flight, could wait forever.
fn limit_unmount_time(mount: &MountState, fuse: &FuseMount, over: &AtomicBool) {
    let mut closed_since = None;
    while !over.load(Ordering::Acquire) {
        if mount.host.gate().is_open() || fuse.is_attached() {
            closed_since = None;
        } else if now_ms() >= *closed_since.get_or_insert_with(now_ms) + LEAVE.as_millis() as u64 {
            return mount.host.gate().close_forever("unmounted without a lease; the other hosts or the next mount will recover this host");
        }
        std::thread::sleep(LEAVE / 40);
    }
}

/// Makes the mount option `fence=` a setting of the volume, if the disk has no reservations.
fn store_fence_setting(mount: &MountState, settings: &Settings) {
    let o = &mount.options;
    let value = if o.fence_watchdog { FENCE_WATCHDOG } else { FENCE_LEASE };
    if (o.fence_watchdog || o.fence_lease) && mount.fencer.is_shared_disk && mount.reservation.is_none() && settings.fence != value {
        mount.host.post(RouterInput::Cluster(cluster::Input::Set { key: "fence", value }));
    }
}

/// The first host of a new volume allows all features that it supports. If another host joins at the same time, the volume may stay at a lower
/// level, until `luna tune` raises it.
fn use_newest_level(mount: &MountState) {
    let value = luna_format::cluster::FEATURE_LEVEL;
    if mount.host.inspect(|c, _, _| c.member_reports()).iter().any(|(.., level)| *level < value) {
        return;
    }
    mount.host.post(RouterInput::Cluster(cluster::Input::Set { key: "level", value }));
    let begun = now_ms();
    // a script may make a snapshot next
    while mount.host.inspect(|c, _, _| c.settings().level) < value && now_ms() < begun + LEVEL_MS {
        std::thread::sleep(Duration::from_millis(2));
    }
    if let Some(fs) = mount.fs() {
        fs.follow_level();
    }
}

/// Stops the watchdog when no request of this host is in flight. If requests do not end, the watchdog keeps running and resets the
/// machine.
fn stop_watchdog_when_idle(mount: &MountState) {
    let volume = || mount.running.get().is_none_or(|r| r.volume.disk.is_drained() && r.volume.queue.is_drained());
    let until = now_ms() + mount.options.timing.pause_ms;
    while !(volume() && mount.copies_are_over() && mount.cluster_disk.is_drained() && mount.host.inspect(|c, _, _| c.is_quiet())) {
        if now_ms() > until {
            return;
        }
        std::thread::sleep(TICK);
    }
    mount.luns.stop_watchdog();
}

fn stop_threads(mount: &MountState) {
    mount.stop.store(true, Ordering::Release);
    mount.peers.stop();
    mount.host.stop();
}

impl MountedHost {
    /// Waits until the directory is unmounted, then leaves the cluster.
    pub fn wait(self) -> Result<(), NodeError> {
        let Self { mount, fuse, left, control, luns: _luns } = self;
        let done = Arc::new(AtomicBool::new(false));
        let (s, f, over) = (Arc::clone(&mount), Arc::clone(&fuse), Arc::clone(&done));
        spawn("luna-patience", move || limit_unmount_time(&s, &f, &over))?;
        // Whatever ended the session: what this host has in memory must still reach the LUN.
        let ended = fuse.join().map_err(NodeError::system("a FUSE thread failed"));
        // another mount may have its device number from here on
        drop(control);
        let started = now_ms();
        disks::end_all(&mount);
        if let Some(r) = mount.running.get()
            && let Err(e) = r.fs.shutdown()
        {
            tracing::error!(error = %e, "write-back failed during unmount");
        }
        mount.departure.tell(leave(&mount, &left), mount.fs().map_or(0, |fs| fs.lost_bytes()));
        done.store(true, Ordering::Release);
        stop_threads(&mount);
        // another copy of this host would lose its connections
        let is_copied = mount.host.inspect(|c, _, _| c.is_copied());
        if let Some((slot, incarnation)) = mount.member_id.get().filter(|_| !is_copied) {
            mount.fencer.target.leave(*slot, *incarnation);
        }
        stop_watchdog_when_idle(&mount);
        // after 'umount -f' of a volume in use, it is still there
        fuse.end();
        tracing::info!(ms = now_ms() - started, "left the volume");
        ended
    }

    /// The file system, to unmount it.
    pub fn file_system(&self) -> Arc<FuseMount> {
        Arc::clone(&self.fuse)
    }

    /// The LUN, without symbolic links.
    pub fn lun(&self) -> &LunSpec {
        &self.mount.options.lun
    }

    /// Slot and incarnation of this host.
    pub fn member_id(&self) -> Option<(Slot, Incarnation)> {
        self.mount.member_id.get().copied()
    }
}
