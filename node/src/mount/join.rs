//! Makes this host a member: starts the membership core with its threads, waits for JOIN, and opens the LUN under the client name of the
//! slot.

use super::notices::{JoinResult, manage};
use super::threads::{TICK, spawn};
use crate::cluster::blocks::{self, ClusterDisk};
use crate::cluster::host::{DiskJob, Host, Notice, RouterInput};
use crate::devices::claim::ClusterContext;
use crate::devices::luns::HeldLuns;
use crate::disks::table::AttachedDisks;
use crate::error::NodeError;
use crate::fencing::fencer::{FenceCapability, Fencer};
use crate::links::network;
use crate::links::noise::Keys;
use crate::links::peers::Peers;
use crate::options::{self, MountOptions};
use crate::state::MountState;
use crate::state::activity::Activity;
use crate::state::departure::Departure;
use crate::state::freeze::Freezes;
use crate::state::inquiries::Inquiries;
use crate::state::known_label::KnownLabel;
use crate::state::lun_migration::LunMigration;
use crate::state::restarts::Restarts;
use crate::takeover::Takeovers;
use crossbeam_channel::{Receiver, unbounded};
use luna_cluster as cluster;
use luna_format::cluster::{FENCE_LEASE, FENCE_WATCHDOG, Settings};
use luna_format::superblock::Superblock;
use luna_format::{Incarnation, Slot, VolumeId};
use luna_lun::span::Span;
use parking_lot::Mutex;
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Time limit for joining, in addition to twice the time W.
const JOIN_SLACK: Duration = Duration::from_mins(1);
/// If joining takes longer, the user is told why.
const REPORT_AFTER: Duration = Duration::from_secs(2);
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) type Started = (Arc<MountState>, Receiver<JoinResult>, Receiver<()>);

/// A mount gets the same default port each time, and rarely that of another mount on this host.
pub(super) fn listen(options: &MountOptions, volume_id: VolumeId, former_ports: &[u16]) -> Result<TcpListener, NodeError> {
    let seed = volume_id.iter().chain(options.name.as_bytes()).map(|byte| usize::from(*byte)).sum();
    let listener = options.listen.map_or_else(|| options::listen_on_default_port(seed, former_ports), TcpListener::bind);
    listener.map_err(NodeError::system("cannot listen for other hosts (--listen)"))
}

/// Starts the membership core, the router and their threads.
pub(super) fn start_cluster(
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
        host_id: luna_lun::host::host_id(&options.name),
        nonce,
        addresses,
        link_key: *keys.public(),
        wire: crate::links::wire::WIRE,
        level: luna_format::cluster::FEATURE_LEVEL,
        map: unnamed.map().map_or(0, |map| map.version),
    };
    let (disk_tx, disk_rx) = unbounded();
    let (notice_tx, notice_rx) = unbounded();
    let host = Host::new(cluster::Core::new(config, fastrand::u64(..)), disk_tx, notice_tx);
    let peers = Peers::new(keys, Arc::clone(&host) as _);
    host.set_peers(Arc::clone(&peers));
    network::start(&peers, listener).map_err(NodeError::system("cannot listen for other hosts"))?;
    let at = ClusterContext { layout: cluster::ClusterLayout::of(volume_id, &sb), nonce };
    let cluster_disk = ClusterDisk::new(unnamed, &sb);
    luns.start_watchers(&host, &cluster_disk, at).map_err(NodeError::system("cannot start a thread"))?;
    let fencer = fencer(&host, luns, &options);
    let mount = Arc::new(MountState {
        volume_id,
        sb,
        host: Arc::clone(&host),
        peers,
        member_id: OnceLock::new(),
        takeovers: Takeovers::new(fencer.clone(), Arc::clone(&cluster_disk), (volume_id, sb)),
        fencer,
        cluster_disk,
        disks: AttachedDisks::default(),
        luns: Arc::clone(luns),
        data: OnceLock::new(),
        superblock_version: AtomicU32::new(0),
        known_size: Mutex::default(),
        layout_change: Mutex::default(),
        maintenance_io: Mutex::default(),
        migration: LunMigration::default(),
        inquiries: Inquiries::default(),
        freezes: Freezes::default(),
        context: at,
        label: KnownLabel::default(),
        activity: Activity::default(),
        running: OnceLock::new(),
        stop: AtomicBool::new(false),
        restarts: Restarts::default(),
        resumption: OnceLock::new(),
        resume_obstacle: Mutex::default(),
        has_unsafe_discards: false.into(),
        loss: OnceLock::new(),
        departure: Departure::default(),
        ending: Arc::default(),
        options,
    });
    super::readiness::watch_membership(&mount);
    let (joined, left) = start_threads(&mount, disk_rx, notice_rx)?;
    host.post(RouterInput::Cluster(cluster::Input::TimeOfDay(crate::state::activity::unix_ms())));
    if mount.options.quick_evict {
        host.post(RouterInput::Cluster(cluster::Input::QuickEvict));
    }
    if mount.options.read_only {
        host.post(RouterInput::Cluster(cluster::Input::ReadOnly));
    }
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
    jobs: Receiver<DiskJob>,
    notices: Receiver<Notice>,
) -> Result<(Receiver<JoinResult>, Receiver<()>), NodeError> {
    let (joined_tx, joined_rx) = unbounded();
    let (left_tx, left_rx) = unbounded();
    let host = &mount.host;
    let cluster_disk = &mount.cluster_disk;
    for _ in 0..blocks::LANES {
        let h = Arc::clone(host);
        let disk = Arc::clone(cluster_disk);
        let jobs = jobs.clone();
        spawn("luna-beats", move || blocks::serve_disk(&h, &disk, &jobs))?;
    }
    let s = Arc::clone(mount);
    spawn("luna-manager", move || manage(&s, &notices, &joined_tx, &left_tx))?;
    let h = Arc::clone(host);
    spawn("luna-router", move || h.run(TICK))?;
    Ok((joined_rx, left_rx))
}

/// Waits until this host has joined.
pub(super) fn join(mount: &MountState, joined: &Receiver<JoinResult>, settings: &Settings) -> Result<(Slot, Incarnation), NodeError> {
    let timing = mount.options.timing.with(settings);
    let wait_ms = timing.wait_ms();
    let away_ms = timing.wait_ms().max(timing.fenced_away_ms);
    let timeout = Duration::from_millis(wait_ms + away_ms) + JOIN_SLACK;
    let early = joined.recv_timeout(REPORT_AFTER);
    if early.is_err() {
        let (hosts, cut_off) = mount.host.inspect(|core, _, _| (core.silent(), core.cut_off()));
        let awaits_return = mount.host.inspect(|core, _, _| core.me().is_some() || core.suspects_outage());
        let seconds = |ms: u64| ms.div_ceil(1000);
        if !cut_off.is_empty() {
            let names = cut_off.join(", ");
            let seconds = seconds(away_ms);
            (mount.options.report)(&format!("{names} is still running, but cannot reach the LUN; waiting up to {seconds} s for its paths"));
        } else if !hosts.is_empty() && awaits_return {
            let names = hosts.join(", ");
            let seconds = seconds(away_ms);
            (mount.options.report)(&format!("no response from {names}; waiting up to {seconds} s, after which silent hosts are evicted"));
        } else if !hosts.is_empty() {
            let names = hosts.join(", ");
            let seconds = seconds(wait_ms);
            (mount.options.report)(&format!("{names} did not unmount; waiting up to {seconds} s, until they can no longer write"));
        }
    }
    match early.or_else(|_| wait_for_result(mount, joined, timeout))? {
        JoinResult::Joined(slot, incarnation) => {
            let _ = mount.member_id.set((slot, incarnation));
            Ok((slot, incarnation))
        }
        JoinResult::Refused(reason) => Err(NodeError::Join(reason)),
    }
}

/// Gives up early if a rival has fenced this host, which can then neither keep its claim nor ask for admission.
fn wait_for_result(mount: &MountState, joined: &Receiver<JoinResult>, timeout: Duration) -> Result<JoinResult, NodeError> {
    let begun = Instant::now();
    loop {
        if let Some(lun) = mount.luns.fenced_lun() {
            return Err(NodeError::FencedWhileJoining(lun.to_string()));
        }
        match joined.recv_timeout(KEY_POLL_INTERVAL) {
            Ok(result) => return Ok(result),
            Err(error) if error.is_timeout() && begun.elapsed() < timeout => {}
            Err(_) if mount.host.inspect(|core, _, _| core.is_next_log_block_bad()) => return Err(NodeError::UnreadableLogEnd),
            Err(_) => return Err(NodeError::JoinTimeout(timeout.as_secs())),
        }
    }
}

/// After JOIN: opens new connections with the client name of this slot and incarnation, so that the target can fence this host. Returns the
/// volume for the file system (with the lease gate) and for the cluster's blocks (without).
pub(super) fn reconnect_with_name(
    mount: &MountState,
    unnamed: &Arc<Span>,
    member_id: (Slot, Incarnation),
) -> Result<(Arc<Span>, Arc<Span>), NodeError> {
    let options = &mount.options;
    let gate = mount.host.gate();
    let map = crate::luns::map::current(mount, unnamed)?;
    let data = mount.luns.span(map.as_ref(), &mut |lun| lun.open(options, member_id, Some(Arc::clone(gate))))?;
    let beats = mount.luns.span(map.as_ref(), &mut |lun| lun.open(options, member_id, None))?;
    mount.cluster_disk.change(Arc::clone(&beats));
    mount.takeovers.use_named_disk(Arc::clone(&data) as _);
    let _ = mount.data.set(Arc::clone(&data));
    mount.announce(|known| known.map = map.map_or(0, |map| map.version as u32));
    // a replay that started before JOIN still uses the unnamed connection, over which the target could not fence this host
    mount.cluster_disk.wait_for_replays();
    if matches!(mount.fencer.self_test(member_id.0, member_id.1), FenceCapability::Reservation | FenceCapability::Target) {
        mount.host.post(RouterInput::Cluster(cluster::Input::NamedAtTarget));
    } else {
        mount.host.post(RouterInput::Cluster(cluster::Input::FencingUntested(false)));
    }
    Ok((data, beats))
}

/// Makes the mount option `fence=` a setting of the volume, if the storage cannot fence.
pub(super) fn store_fence_setting(mount: &MountState, settings: &Settings) {
    let o = &mount.options;
    let value = if o.fence_watchdog { FENCE_WATCHDOG } else { FENCE_LEASE };
    let lacks_reservations = mount.fencer.is_shared_disk && !mount.luns.has_reservation();
    let cannot_fence = lacks_reservations || mount.luns.has_unfenced_export();
    if (o.fence_watchdog || o.fence_lease) && cannot_fence && settings.fence != value {
        mount.host.post(RouterInput::Cluster(cluster::Input::Set { key: "fence", value }));
    }
}
