//! `set.json`, and the rules that decide which site may send.
//!
//! Invariant: a site raises its epoch at most once without hearing from the other site, except by an explicit claim. So a site that has missed a
//! failover never has the higher epoch, and its stale data never becomes the newest recovery point.

use crate::rules::error::{Error, from_json, require};
use crate::rules::retention::DEFAULT_KEEP_DAYS;
use luna_inventory::vm_files::FileId;
use serde::{Deserialize, Serialize};

/// The limit of epochs and sequence numbers in input. It leaves room to count on.
pub const MAX_COUNTER: u64 = 1 << 60;
/// With a larger step, a hostile sender could use up the epochs and so prevent a failover.
const MAX_EPOCH_STEP: u64 = 1 << 16;
/// The limit on the size of `set.json`.
pub const MAX_STATE_BYTES: usize = 320 << 10;
/// Four times the images of a set.
const MAX_KNOWN_PATHS: usize = 128;
const FORMAT: u32 = 1;

/// The site that may send.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Primary {
    /// Grows with each failover.
    pub epoch: u64,
    /// The UUID of its volume.
    pub volume: String,
    /// The host on which it became the primary site, for messages.
    pub host: String,
    /// When that was.
    pub since_ms: i64,
}

impl Primary {
    pub(crate) fn check(&self) -> Result<(), Error> {
        require(self.epoch <= MAX_COUNTER && is_id(&self.volume) && self.host.len() <= 255, "the primary site is invalid")
    }

    /// Whether both name the same epoch of the same site.
    pub fn is_same(&self, other: &Self) -> bool {
        self.epoch == other.epoch && self.volume == other.volume
    }
}

pub(crate) fn is_id(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Sorts recovery points from old to new.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Order {
    /// See [`Primary::epoch`].
    pub epoch: u64,
    /// Grows with each recovery point.
    pub sequence: u64,
}

/// What a site is for a set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// It runs the VM, and sends.
    Primary,
    /// It receives.
    Replica,
    /// It was the primary site. Another one has taken over, and has sent nothing yet.
    Superseded,
}

/// Why a receiver does not accept a sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conflict {
    /// The sender has missed a failover.
    Stale,
    /// Each site has made itself the primary one.
    BothRestored,
    /// The sender has forgotten recovery points that it has sent.
    Reverted,
    /// No honest sender has such an epoch.
    Implausible,
}

/// A disk of the set on this site's volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Relative to the root of the volume.
    pub path: String,
    /// Tells a renamed disk from one that has left.
    pub id: Option<FileId>,
}

/// The content of `set.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetState {
    format: u32,
    /// The ID of the set.
    pub set: String,
    /// The primary site, as far as this site knows.
    pub primary: Primary,
    /// On the primary site: when the other site has first confirmed a recovery point of this epoch.
    pub confirmed_ms: Option<i64>,
    /// On the primary site: the last sequence number that was used.
    pub sequence: u64,
    /// See [`Role::Superseded`].
    pub successor: Option<Primary>,
    /// A failover has begun, and has not finished.
    pub is_restoring: bool,
    /// How many days of received recovery points this site keeps.
    pub keep_days: u32,
    /// The paths of the set's images that do not depend on a later word of the other site: those of the first recovery point, and those that this
    /// site has sent or restored.
    pub known_paths: Vec<String>,
    /// On the primary site: the paths of the disks that have left the set, until an administrator acknowledges that.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub departed: Vec<String>,
    /// The disks that this site has last sent or restored. A nearly full site keeps no recovery point that could tell.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<Member>,
}

impl SetState {
    /// The state of a site that has just learned of this set and primary site.
    pub fn new(set: String, primary: Primary) -> Self {
        Self {
            format: FORMAT,
            set,
            primary,
            confirmed_ms: None,
            sequence: 0,
            successor: None,
            is_restoring: false,
            keep_days: DEFAULT_KEEP_DAYS,
            known_paths: Vec::new(),
            departed: Vec::new(),
            disks: Vec::new(),
        }
    }

    fn start_epoch(&mut self, primary: Primary) {
        let old = std::mem::replace(self, Self::new(self.set.clone(), primary));
        self.keep_days = old.keep_days;
        self.known_paths = old.known_paths;
        self.departed = old.departed;
        self.disks = old.disks;
    }

    /// Adds to [`Self::known_paths`]. The oldest ones make room.
    pub fn remember_paths<'a>(&mut self, paths: impl IntoIterator<Item = &'a str>) {
        for path in paths {
            self.known_paths.retain(|known| known != path);
            self.known_paths.push(path.to_owned());
        }
        self.known_paths.drain(..self.known_paths.len().saturating_sub(MAX_KNOWN_PATHS));
    }

    /// Parses and checks `set.json`.
    pub fn parse(bytes: &[u8]) -> Result<Self, Error> {
        let state: Self = from_json(bytes, MAX_STATE_BYTES)?;
        require(state.format == FORMAT, "it was written by a later release of luna")?;
        require(is_id(&state.set) && state.sequence <= MAX_COUNTER, "its set or sequence number is invalid")?;
        state.primary.check()?;
        state.successor.iter().try_for_each(Primary::check)?;
        Ok(state)
    }

    /// The role of the site that has this state and this volume.
    pub fn role(&self, volume: &str) -> Role {
        match self.successor {
            _ if self.primary.volume != volume => Role::Replica,
            Some(_) => Role::Superseded,
            None => Role::Primary,
        }
    }

    /// Whether this site accepts a sender. `sequence` is the last one that the sender has used, and `newest` the newest recovery point here.
    pub fn judge(&self, sender: &Primary, sequence: u64, newest: Option<Order>) -> Result<(), Conflict> {
        if sender.epoch < self.primary.epoch {
            Err(Conflict::Stale)
        } else if sender.epoch - self.primary.epoch > MAX_EPOCH_STEP {
            Err(Conflict::Implausible)
        } else if sender.epoch == self.primary.epoch && sender.volume != self.primary.volume {
            Err(Conflict::BothRestored)
        } else if newest > Some(Order { epoch: sender.epoch, sequence }) {
            Err(Conflict::Reverted)
        } else {
            Ok(())
        }
    }

    /// The site with this `volume` has heard that `other` is the primary site.
    pub fn learn_of(&mut self, other: &Primary, volume: &str) {
        if other.epoch > self.primary.epoch && self.primary.volume == volume {
            self.successor = Some(other.clone());
        }
    }

    /// This site has a recovery point that `sender` has taken.
    pub fn follow(&mut self, sender: &Primary) {
        if sender.epoch > self.primary.epoch {
            self.start_epoch(sender.clone());
        }
    }

    /// A failover begins on `site`, whose epoch is ignored.
    pub fn begin_restore(&mut self, site: Primary) {
        if let Some(successor) = &self.successor {
            // A tie, so that an administrator decides if that site returns.
            self.start_epoch(Primary { epoch: successor.epoch, ..site });
        } else if self.primary.volume != site.volume || self.confirmed_ms.is_some() {
            self.start_epoch(Primary { epoch: self.primary.epoch + 1, ..site });
        }
        self.is_restoring = true;
    }

    /// The administrator has decided that `site` is right. Its epoch is the highest one that the other site is known to have.
    pub fn claim(&mut self, site: Primary) {
        let successor_epoch = self.successor.as_ref().map_or(0, |successor| successor.epoch);
        let epoch = site.epoch.max(self.primary.epoch).max(successor_epoch) + 1;
        self.start_epoch(Primary { epoch, ..site });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// A site, with the failovers that its images and its newest recovery point descend from.
    struct Site {
        identity: Primary,
        state: SetState,
        newest: Option<Order>,
        images: BTreeSet<u32>,
        point: BTreeSet<u32>,
    }

    fn site(volume: &str) -> Site {
        let primary = |volume: &str| Primary { epoch: 1, volume: volume.repeat(32), host: volume.into(), since_ms: 0 };
        let state = SetState::new("0".repeat(32), primary("a"));
        Site { identity: primary(volume), state, newest: None, images: BTreeSet::new(), point: BTreeSet::new() }
    }

    /// One round, of which only `steps` happen. Returns whether the receiver has got a recovery point.
    fn send(from: &mut Site, to: &mut Site, steps: u8) -> bool {
        if from.state.role(&from.identity.volume) != Role::Primary {
            return false;
        }
        if to.state.judge(&from.state.primary, from.state.sequence, to.newest).is_err() {
            from.state.learn_of(&to.state.primary, &from.identity.volume);
            return false;
        }
        to.state.learn_of(&from.state.primary, &to.identity.volume);
        from.state.sequence += 1;
        from.newest = Some(Order { epoch: from.state.primary.epoch, sequence: from.state.sequence });
        from.point.clone_from(&from.images);
        if steps > 0 {
            to.newest = from.newest;
            to.point.clone_from(&from.point);
            to.state.follow(&from.state.primary);
        }
        from.state.confirmed_ms = from.state.confirmed_ms.or((steps > 1).then_some(0));
        steps > 0
    }

    #[test]
    fn a_site_that_has_missed_a_failover_is_never_accepted() {
        let mut accepted_after_failover = 0;
        for seed in 0..1000 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut sites = [site("a"), site("b")];
            let [first, second] = &mut sites;
            assert!(send(first, second, 2));
            // The restore by which each site has last taken over from the other one.
            let mut takeovers = [None, None];
            for step in 0..60 {
                let actor = rng.usize(..2);
                let [this, other] = sites.get_disjoint_mut([actor, 1 - actor]).expect("two sites");
                let role = this.state.role(&this.identity.volume);
                if rng.u8(..4) == 0 {
                    this.state.begin_restore(this.identity.clone());
                    this.images.clone_from(&this.point);
                    takeovers[actor] = if role == Role::Primary { takeovers[actor] } else { Some(step) };
                    this.images.extend(takeovers[actor]);
                } else if send(this, other, rng.u8(..4)) {
                    assert!(takeovers[1 - actor].is_none_or(|restore| this.images.contains(&restore)), "seed {seed}, step {step}");
                    accepted_after_failover += usize::from(takeovers[1 - actor].is_some());
                }
            }
        }
        assert!(accepted_after_failover > 1000);
    }

    #[test]
    fn a_claim_settles_a_tie_and_a_reverted_volume_is_noticed() {
        let [mut first, mut second] = [site("a"), site("b")];
        let backup = first.state.clone();
        assert!(send(&mut first, &mut second, 2));
        assert_eq!(second.state.judge(&backup.primary, backup.sequence, second.newest), Err(Conflict::Reverted));
        for _ in 0..3 {
            first.state.begin_restore(first.identity.clone());
        }
        second.state.begin_restore(second.identity.clone());
        assert_eq!(second.state.judge(&first.state.primary, 0, second.newest), Err(Conflict::BothRestored));
        assert!(!send(&mut second, &mut first, 2));
        first.state.claim(Primary { epoch: second.state.primary.epoch, ..first.identity.clone() });
        assert!(send(&mut first, &mut second, 2));
        assert_eq!(second.state.role(&second.identity.volume), Role::Replica);
        let greedy = Primary { epoch: MAX_COUNTER, ..first.identity };
        assert_eq!(second.state.judge(&greedy, 0, second.newest), Err(Conflict::Implausible));
    }
}
