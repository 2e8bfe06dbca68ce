//! Finds out, without writing to a LUN, whether the members that it lists use it or another one (`luna_cluster::origin`).
//!
//! Invariant: no host is contacted while any member writes to this LUN, and then only with the question of `links::question`.

use crate::error::NodeError;
use crate::links::noise::Keys;
use crate::links::question;
use luna_cluster::origin::{Answer, Inquiry, Verdict};
use luna_cluster::{ClusterLayout, newest_record};
use luna_format::cluster::{Beat, SLOT_EVICTED, SLOT_JOINED, SLOT_MEMBER, Settings, untext};
use luna_format::superblock::Superblock;
use luna_format::{Incarnation, Slot, VolumeId};
use luna_label::heartbeats;
use luna_lun::Disk;
use std::time::{Duration, Instant};

/// A host of this release that writes to another LUN has proved it after this many rounds of questions.
const MIN_ROUNDS: u32 = 3;

/// A host that the LUN lists, and that has neither unmounted nor been fenced.
#[derive(Clone, Debug)]
pub(super) struct Listed {
    pub(super) slot: Slot,
    pub(super) incarnation: Incarnation,
    pub(super) host_id: [u8; 16],
    pub(super) heartbeat: Option<Beat>,
}

impl Listed {
    pub(super) fn name(&self) -> String {
        self.heartbeat.map_or_else(|| format!("the host in slot {}", self.slot), |beat| untext(&beat.name))
    }
}

/// What the members of a LUN do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Activity {
    /// A member writes its heartbeats to this LUN.
    Here,
    /// There are none, or they do not answer.
    Silent,
    /// The host with this name runs, but has completed no heartbeat since the one on this LUN: it has lost its paths.
    Stalled(String),
    /// The host with this name runs, and it is not known where it writes.
    Unclear(String),
    /// The host with this name writes its heartbeats to another LUN.
    Elsewhere(String),
}

/// The members of a volume, as one LUN listed them at one moment.
pub struct Members<'a> {
    disk: &'a dyn Disk,
    volume: VolumeId,
    sb: Superblock,
    heartbeats: Vec<Option<Beat>>,
    pub(super) listed: Vec<Listed>,
    pub(super) settings: Settings,
}

impl<'a> Members<'a> {
    /// Reads the newest membership record and the heartbeats.
    pub fn read(disk: &'a dyn Disk, volume: VolumeId, sb: &Superblock) -> Result<Self, NodeError> {
        let log = luna_lun::bad_blocks::read_blocks(disk, sb.log_start, sb.log_blocks).map_err(NodeError::Log)?;
        let record = newest_record(&ClusterLayout::of(volume, sb), &log);
        let heartbeats = heartbeats::read(disk, volume, sb)?;
        let mut listed = Vec::new();
        for (slot, (owner, beat)) in (0..).zip(record.iter().flat_map(|record| &record.slots).zip(&heartbeats)) {
            if matches!(owner.state, SLOT_MEMBER | SLOT_JOINED | SLOT_EVICTED) {
                let heartbeat = beat.filter(|beat| beat.nonce == owner.nonce);
                listed.push(Listed { slot, incarnation: owner.incarnation, host_id: owner.host_id, heartbeat });
            }
        }
        let settings = record.map_or_default(|record| record.settings);
        Ok(Self { disk, volume, sb: *sb, heartbeats, listed, settings })
    }

    /// Watches the heartbeats, and asks the members if none arrives. While the result is unclear, this continues for `patience`, because
    /// their paths may return; `on_wait` is then called once with the name of such a member.
    pub fn activity(&self, patience: Duration, on_wait: &dyn Fn(&str)) -> Result<Activity, NodeError> {
        if self.listed.is_empty() {
            return Ok(Activity::Silent);
        }
        let keys = Keys::new(self.volume, &self.sb.link_secret).map_err(NodeError::system("cannot generate encryption keys"))?;
        let deadline = Instant::now() + patience;
        let mut inquiry = Inquiry::default();
        let mut round = 0;
        while !heartbeats::wait_for_member(self.disk, self.volume, &self.sb, &self.heartbeats)? {
            round += 1;
            let answers = self.ask_all(&keys);
            let now = heartbeats::read(self.disk, self.volume, &self.sb)?;
            if heartbeats::has_member_written(&self.heartbeats, &now) {
                break;
            }
            let verdicts = answers.into_iter().map(|(member, answer)| (inquiry.judge(answer, &now), member.name()));
            match verdicts.max() {
                None => return Ok(Activity::Silent),
                Some((Verdict::NoEvidence, name)) => return Ok(Activity::Stalled(name)),
                Some((Verdict::Copy, name)) => return Ok(Activity::Elsewhere(name)),
                Some((Verdict::Unclear, name)) if round >= MIN_ROUNDS && Instant::now() >= deadline => return Ok(Activity::Unclear(name)),
                Some((Verdict::Unclear, name)) if round == MIN_ROUNDS => on_wait(&name),
                Some((Verdict::Unclear, _)) => {}
            }
        }
        Ok(Activity::Here)
    }

    /// Asks at all addresses concurrently, so that unreachable ones delay the mount only once.
    fn ask_all(&self, keys: &Keys) -> Vec<(&Listed, Answer)> {
        std::thread::scope(|scope| {
            let mut questions = Vec::new();
            for member in &self.listed {
                let addresses = member.heartbeat.iter().flat_map(|beat| &beat.addresses);
                for address in addresses.filter_map(|address| untext(address).parse().ok()) {
                    questions.push(scope.spawn(move || question::ask(keys, address, member.slot).map(|answer| (member, answer))));
                }
            }
            let mut answers: Vec<_> = questions.into_iter().filter_map(|thread| thread.join().ok().flatten()).collect();
            // Two answers of one host must not count as two rounds.
            answers.sort_by_key(|(_, answer)| (answer.slot, answer.incarnation));
            answers.dedup_by_key(|(_, answer)| (answer.slot, answer.incarnation));
            answers
        })
    }
}
