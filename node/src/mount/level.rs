//! Raises the feature level of a volume at its first mount by this release, and so keeps the hosts that lack that level out for good.
//!
//! Invariant: no file system is created below [`MIN_MOUNTED_LEVEL`], or beside a member that lacks it. Such a host could overwrite the blocks
//! of a snapshot through an attached image, and would enforce neither quotas nor ACLs. If one joins just before the level is raised, it stops
//! when it reads that record.

use crate::cluster::host::RouterInput;
use crate::error::NodeError;
use crate::state::MountState;
use luna_cluster::{Input, KnownSize};
use luna_format::cluster::MIN_MOUNTED_LEVEL;
use std::time::{Duration, Instant};

/// The time limit for reading the heartbeats of all members and storing one record.
const TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Whether the members support [`MIN_MOUNTED_LEVEL`].
#[derive(Debug, PartialEq, Eq)]
enum Support {
    Everywhere,
    LackingOn(String),
    /// The members that lack it write no heartbeats. Their eviction may follow this host's join.
    LackingOnSilent(String),
    /// A member has just joined, and its heartbeat has not been read yet.
    Unknown,
}

fn support_among(members: &[(String, KnownSize, Option<u32>)], silent: &[String]) -> Support {
    let mut support = Support::Everywhere;
    for (host, _, level) in members {
        match level {
            Some(MIN_MOUNTED_LEVEL..) => {}
            Some(_) if silent.contains(host) => support = Support::LackingOnSilent(host.clone()),
            Some(_) => return Support::LackingOn(host.clone()),
            None => support = Support::Unknown,
        }
    }
    support
}

/// Call it after joining. Changes nothing while a member lacks the level.
pub(super) fn raise(mount: &MountState) -> Result<(), NodeError> {
    let deadline = Instant::now() + TIMEOUT;
    let mut is_proposed = false;
    while mount.host.inspect(|core, _, _| core.settings().level) < MIN_MOUNTED_LEVEL {
        match mount.host.inspect(|core, _, _| support_among(&core.member_reports(), &core.silent())) {
            Support::LackingOn(host) => return Err(NodeError::UnsupportedMember { host }),
            Support::LackingOnSilent(host) if Instant::now() > deadline => return Err(NodeError::UnsupportedMember { host }),
            _ if Instant::now() > deadline => return Err(NodeError::LevelTimeout),
            Support::Everywhere if !is_proposed => {
                mount.host.post(RouterInput::Cluster(Input::Set { key: "level", value: MIN_MOUNTED_LEVEL }));
                is_proposed = true;
            }
            Support::Everywhere | Support::LackingOnSilent(_) | Support::Unknown => {}
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_level_is_raised_only_if_every_member_is_known_to_support_it() {
        let members = |levels: [Option<u32>; 2]| [0, 1].map(|n| (format!("kvm{n}"), KnownSize::default(), levels[n]));
        let among = |levels| support_among(&members(levels), &[]);
        let with_first_silent = |levels| support_among(&members(levels), &["kvm0".into()]);
        assert_eq!(with_first_silent([Some(8), Some(9)]), Support::LackingOnSilent("kvm0".into()));
        assert_eq!(with_first_silent([Some(8), Some(8)]), Support::LackingOn("kvm1".into()));
        assert_eq!(among([Some(9), Some(10)]), Support::Everywhere);
        assert_eq!(among([None, Some(9)]), Support::Unknown);
        assert_eq!(among([None, Some(8)]), Support::LackingOn("kvm1".into()));
        assert_eq!(among([Some(0), Some(9)]), Support::LackingOn("kvm0".into()));
    }
}
