//! Refuses to mount a copy of a LUN, and records the identity of an original that has none yet.
//!
//! A copy has the members, the addresses and the secret of the original. A host that took it for the volume would serve old data, and would
//! fence the hosts of the original because their heartbeats stand still.
//!
//! Invariants: [`examine`] writes and registers nothing. A mount that is read-only, or not sure of its LUNs, powers off none of the members
//! that it has found there until it has seen their heartbeats change. An identity
//! is recorded only by a member, and only if no other host can be using another device as this LUN.

use super::members::{Activity, Listed, Members};
use crate::devices::luns::HeldLuns;
use crate::error::NodeError;
use crate::options::MountOptions;
use luna_cluster::{Doubts, Spared};
use luna_control::paste;
use luna_format::VolumeId;
use luna_format::cluster::{BEAT_WITHDRAWN, FENCE_EXACT};
use luna_format::identity::VolumeLun;
use luna_format::superblock::Superblock;
use luna_label::devices::twins;
use luna_label::identity::{self, Origin};
use luna_label::luns::VolumeLuns;
use luna_lun::LunSpec;
use luna_lun::host::host_id;
use luna_lun::span::Span;
use std::time::Duration;

/// A LUN whose device is not recorded on it.
struct Unrecorded {
    number: usize,
    lun: VolumeLun,
    identifiers: Vec<String>,
}

/// What a mount has found out about LUNs that are not known to be copies.
pub(super) struct Provenance {
    /// The LUNs as arguments of `luna resignature`.
    arguments: String,
    to_record: Vec<Unrecorded>,
    spared: Vec<Listed>,
    needs_admission: bool,
    /// No member is alive to fence the others, and the settings do not accept the lease.
    must_fence_exactly: bool,
}

/// Fails with [`NodeError::Copy`] if the LUNs, which are open as `span`, are copies or probably so.
pub(super) fn examine(
    options: &MountOptions,
    luns: &VolumeLuns,
    span: &Span,
    volume: VolumeId,
    sb: &Superblock,
) -> Result<Provenance, NodeError> {
    let arguments = arguments(options, luns);
    let refusal = |finding: String| NodeError::Copy { lun: options.source.clone(), finding, arguments: arguments.clone() };
    let mut unrecorded = Vec::new();
    let mut needs_admission = false;
    for (number, spec) in luns.specs.iter().enumerate() {
        let Some(spec) = spec else { continue };
        let Some(open) = span.lun(number) else { continue };
        let lun = VolumeLun { volume, lun_id: luns.map.as_ref().map_or(sb.lun_id, |map| map.luns[number].id) };
        let identifiers = identity::of_device(spec);
        match identity::origin(&*open.disk, lun, &identifiers) {
            Origin::Original => continue,
            Origin::Copy(mismatch) => return Err(refusal(format!("this LUN is a copy: {mismatch}"))),
            Origin::InUse => needs_admission = true,
            Origin::Unknown => {}
        }
        unrecorded.push(Unrecorded { number, lun, identifiers });
    }
    let is_verified = unrecorded.is_empty();

    let members = Members::read(span, volume, sb)?;
    let activity = activity(options, &members, is_verified)?;
    let is_live = match &activity {
        Activity::Elsewhere(host) => return Err(refusal(format!("this LUN is a copy: {host} writes its heartbeats to another one"))),
        Activity::Unclear(host) if !is_verified => {
            let finding = format!("this LUN may be a copy: {host} is running, but its heartbeats do not arrive here");
            return Err(refusal(format!("{finding} (if it has only lost its paths, restore them or unmount the volume there)")));
        }
        Activity::Here => true,
        Activity::Silent | Activity::Stalled(_) | Activity::Unclear(_) => false,
    };

    // Members that did not unmount may be alive on the original, out of reach of this host.
    let may_record = is_live || members.listed.is_empty();
    let mut has_twin = false;
    if !is_live {
        for twin in unrecorded.iter().flat_map(|own| twins(own.lun, &own.identifiers)) {
            if twin.is_live || twin.is_recorded {
                return Err(refusal(format!("this LUN is a copy of {}", twin.path.display())));
            }
            has_twin = true;
        }
    }
    unrecorded.retain(|own| may_record && !has_twin && !own.identifiers.is_empty());
    let must_fence_exactly = !is_live && members.settings.fence == FENCE_EXACT;
    // Some targets give a copy the identifiers of the original, so a member that is running elsewhere outweighs them.
    let is_trusted = (is_verified || options.trust_lun && !needs_admission) && !matches!(activity, Activity::Unclear(_));
    let spared = if is_trusted && !options.read_only { Vec::new() } else { members.listed };
    Ok(Provenance { arguments, to_record: unrecorded, spared, needs_admission, must_fence_exactly })
}

fn activity(options: &MountOptions, members: &Members<'_>, is_verified: bool) -> Result<Activity, NodeError> {
    let timing = options.timing.with(&members.settings);
    // Even the recorded device is examined, because some targets give every copy the same identifiers. But only proof counts against it.
    let patience_ms = if is_verified { 0 } else { timing.wait_ms().max(timing.away_ms) };
    let report = |host: &str| {
        let seconds = patience_ms.div_ceil(1000);
        (options.report)(&format!("{host} is running, but does not write to this LUN; waiting up to {seconds} s for its heartbeat"));
    };
    members.activity(Duration::from_millis(patience_ms), &report)
}

fn arguments(options: &MountOptions, luns: &VolumeLuns) -> String {
    let name = |spec: &LunSpec| paste::word(&if *spec == options.lun { options.source.clone() } else { spec.to_string() });
    luns.specs.iter().flatten().map(name).collect::<Vec<_>>().join(" ")
}

impl Provenance {
    /// What the membership core must not do on these LUNs.
    pub(super) fn doubts(&self) -> Doubts {
        let spare = |member: &Listed| Spared {
            slot: member.slot,
            incarnation: member.incarnation,
            counter: member.heartbeat.map(|beat| beat.counter),
        };
        Doubts { spared: self.spared.iter().map(spare).collect(), needs_admission: self.needs_admission }
    }

    /// Fails if only `fence_cmd` could fence a member that this mount must not power off. The mount would wait for its recovery forever.
    pub(super) fn require_fencing(&self, options: &MountOptions, luns: &HeldLuns) -> Result<(), NodeError> {
        if options.fence_cmd.is_none() || !self.must_fence_exactly || !luns.has_shared_disk() || luns.has_reservation() {
            return Ok(());
        }
        let own_id = host_id(&options.name);
        let may_write = |member: &&Listed| member.host_id != own_id && member.heartbeat.is_none_or(|beat| beat.state != BEAT_WITHDRAWN);
        let hosts: Vec<String> = self.spared.iter().filter(may_write).map(Listed::name).collect();
        if hosts.is_empty() {
            return Ok(());
        }
        let (reason, option) = if options.read_only {
            ("the mount is read-only", "mount it read-write")
        } else {
            ("nothing shows that this LUN is the original", "mount with -o trust_lun")
        };
        Err(NodeError::Fence(format!(
            "{} did not unmount the volume, and fence_cmd is not called because {reason}; to read files, mount with -o standalone; if this \
             is the original, {option}, or power these hosts off and run 'luna resignature --original {}'",
            hosts.join(", "),
            self.arguments
        )))
    }

    /// Records the identity of each LUN that lacks it. `data` is the volume of a member. After a failure, the next mount tries again.
    pub(super) fn record(&self, data: &Span) {
        for own in &self.to_record {
            let Some(open) = data.lun(own.number) else { continue };
            match identity::learn(&*open.disk, own.lun, &own.identifiers) {
                Ok(()) => tracing::info!(lun = own.number, identifiers = ?own.identifiers, "recorded the identity of the LUN"),
                Err(error) => tracing::warn!(lun = own.number, %error, "cannot record the identity of the LUN"),
            }
        }
    }
}
