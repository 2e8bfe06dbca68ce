//! Opens the LUNs of a standalone mount, makes sure that no host is using them, and reads the journals.
//!
//! Invariants:
//! - Only LUNs that the administrator has specified are opened. A snapshot has the labels of the original, and the paths stored in it lead
//!   to the original, so a search could mix the two.
//! - Everything that the mount relies on is read after the witnesses were taken, and before they are verified.

use super::error::StandaloneError;
use super::view::View;
use super::witness::{Doubt, Witness};
use crate::error::NodeError;
use crate::options::MountOptions;
use luna_control::status::Standalone;
use luna_format::VolumeId;
use luna_format::cluster::{self, BEAT_JOINING, BEAT_LEAVING, BEAT_MEMBER, Beat, FEATURE_LEVEL, Settings, untext};
use luna_format::map::Map;
use luna_format::superblock::Superblock;
use luna_journal::Overlay;
use luna_label::head::Head;
use luna_label::heartbeats;
use luna_label::luns::{self, LunsError};
use luna_label::superblock::read_superblock;
use luna_lun::span::Span;
use luna_lun::{LunSpec, OpenOptions, Reminder};
use std::collections::BTreeMap;
use std::sync::Arc;

/// On LUNs that were captured at the same moment, the heartbeats of a host differ only by those that were in flight.
const MAX_BEATS_IN_FLIGHT: u64 = 2;

/// A volume that no host is using.
pub(super) struct OpenVolume {
    pub(super) view: Arc<View>,
    pub(super) id: VolumeId,
    pub(super) sb: Superblock,
    pub(super) map: Option<Arc<Map>>,
    pub(super) settings: Settings,
    pub(super) retention_seconds: u64,
    /// The addresses of its LUNs.
    pub(super) luns: Vec<String>,
    pub(super) replayed: Standalone,
    pub(super) has_damage_flag: bool,
}

/// What the mount reads from the volume before it starts the file system.
struct Content {
    id: VolumeId,
    sb: Superblock,
    settings: Settings,
    retention_seconds: u64,
    overlay: Overlay,
}

/// Opens the volume on the LUNs in `options`.
pub(super) fn open(options: &MountOptions) -> Result<OpenVolume, StandaloneError> {
    let report = options.report;
    let source = options.source.clone();
    let reminder = Reminder::new(move || report(&format!("waiting for {source}: no reply; check its paths")));
    let others = options.more_luns.iter().map(resolve).collect::<Result<Vec<_>, _>>()?;
    let found = luns::find_named(&resolve(&options.lun)?, &others)?;
    let read_only = OpenOptions { read_only: true, disk_only: true, ..OpenOptions::default() };
    let span = found.span(&mut |_, spec| luna_lun::open(spec, &read_only))?;
    let (id, sb) = read_superblock(&*span)?;
    let mut witnesses = BTreeMap::new();
    for (number, lun) in (0..found.specs.len()).filter_map(|number| Some((number, span.lun(number)?))) {
        if let Some(change) = Head::read(&*lun.disk).ok().and_then(Head::change) {
            report(&format!("warning: {}: {change}; files may be damaged without any error", lun.disk.describe()));
        }
        witnesses.insert(number, Witness::new(lun.disk, id, &sb)?);
    }
    drop(reminder);

    let front = found.map.as_ref().map_or(0, |map| usize::from(map.front.first.lun));
    let beats = witnesses.get(&front).map_or_default(Witness::beats);
    wait_for_heartbeats(&beats);
    require_unchanged(&witnesses)?;
    let content = read_content(&span);
    // A host that has mounted the volume meanwhile makes a journal look damaged, so its error comes first.
    require_unchanged(&witnesses)?;
    let Content { id, sb, settings, retention_seconds, overlay } = content?;

    if let Some(seconds) = found.map.as_ref().and_then(|map| seconds_between_luns(map, &beats, &witnesses)) {
        report(&format!(
            "warning: the LUNs were captured about {seconds} s apart; files may be inconsistent unless the volume was frozen meanwhile"
        ));
    }
    let name = |slot: &u16| beats.get(usize::from(*slot)).copied().flatten().map_or_else(|| format!("slot {slot}"), |b| untext(&b.name));
    let replayed = Standalone { replayed_hosts: overlay.dirty_slots().iter().map(name).collect(), replayed_blocks: overlay.blocks() };
    let has_damage_flag = overlay.has_damage_flag();
    let luns = found.specs.iter().flatten().map(LunSpec::to_string).collect();
    let view = Arc::new(View::new(span, witnesses, overlay));
    Ok(OpenVolume { view, id, sb, map: found.map, settings, retention_seconds, luns, replayed, has_damage_flag })
}

/// Each LUN is opened several times, and udev may point a symbolic link at the original in between.
fn resolve(spec: &LunSpec) -> Result<LunSpec, StandaloneError> {
    let LunSpec::Path(path) = spec else { return Ok(spec.clone()) };
    let missing = |error| NodeError::Refused(format!("cannot find the LUN {spec}: {error}"));
    Ok(LunSpec::Path(path.canonicalize().map_err(missing)?))
}

fn is_mounted(beat: &Beat) -> bool {
    matches!(beat.state, BEAT_JOINING | BEAT_MEMBER | BEAT_LEAVING)
}

/// Waits until every host that is still running must have written another heartbeat.
fn wait_for_heartbeats(beats: &[Option<Beat>]) {
    if let Some(period_ms) = beats.iter().flatten().filter(|beat| is_mounted(beat)).map(|beat| u64::from(beat.beat_ms)).max() {
        std::thread::sleep(heartbeats::watch_time(period_ms));
    }
}

fn require_unchanged(witnesses: &BTreeMap<usize, Witness>) -> Result<(), StandaloneError> {
    witnesses.values().try_for_each(Witness::verify).map_err(|doubt| match doubt {
        Doubt::Changed(change) => StandaloneError::InUse(change),
        Doubt::Unreadable(error) => error.into(),
    })
}

fn read_content(span: &Span) -> Result<Content, StandaloneError> {
    let (id, sb) = read_superblock(span)?;
    if sb.is_under_repair() {
        return Err(StandaloneError::UnderRepair);
    }
    let log = luna_lun::bad_blocks::read_blocks(span, sb.log_start, sb.log_blocks)?;
    let record = cluster::newest_record(&log, id, &sb).map_err(LunsError::Log)?;
    // The map was read before the witnesses were taken.
    if record.map_or(0, |record| record.map.version) != span.map().map_or(0, |map| map.version) {
        return Err(StandaloneError::InUse("its map was modified".into()));
    }
    let settings = record.map_or_default(|record| record.settings);
    if settings.level > FEATURE_LEVEL {
        return Err(StandaloneError::Level { level: settings.level, supported: FEATURE_LEVEL });
    }
    let retention_seconds = record.map_or(0, |record| record.retention_seconds);
    Ok(Content { id, sb, settings, retention_seconds, overlay: Overlay::load(span, id, &sb)? })
}

/// How far apart the LUNs were captured, judging by the heartbeats that each host writes to all of them. `None`: at the same moment.
/// [`luns::find_named`] has already refused LUNs that are far apart.
fn seconds_between_luns(map: &Map, front: &[Option<Beat>], witnesses: &BTreeMap<usize, Witness>) -> Option<u64> {
    let with_data = witnesses.iter().filter(|(number, _)| map.chunks_on(**number) > 0);
    let pairs = with_data.flat_map(|(_, witness)| witness.beats().into_iter().zip(front));
    let seconds = |(other, front): (Option<Beat>, &Option<Beat>)| {
        let front = front.filter(is_mounted)?;
        let beats = other.filter(|other| other.nonce == front.nonce)?.counter.abs_diff(front.counter);
        (beats > MAX_BEATS_IN_FLIGHT).then(|| beats.saturating_mul(u64::from(front.beat_ms)).div_ceil(1000))
    };
    pairs.filter_map(seconds).max()
}
