//! What this site is to a set. Two sites may protect each other's VMs, and the failover of the other site's must not roll back this site's own.

use crate::catalog::{Catalog, read_state};
use crate::rules::primary::Role;
use crate::store::Store;
use anyhow::Result;
use std::path::Path;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// The other site is the primary one, or a failover to this site has not finished.
    Replica,
    /// The set has failed over to this site, which has sent nothing since.
    TakenOver,
    /// This is the primary site, and it has sent data.
    Sending,
}

impl Standing {
    /// A set that cannot be read counts as a replica, so that its restore reports the error.
    pub(super) fn of(set: &Path) -> Self {
        Self::read(set).unwrap_or(Self::Replica)
    }

    fn read(set: &Path) -> Result<Self> {
        let store = Store::open(set)?;
        let points = Catalog::default().points(&store)?;
        let Some(state) = read_state(&store, &points)? else { return Ok(Self::Replica) };
        if state.role(&store.volume) != Role::Primary || state.is_restoring {
            return Ok(Self::Replica);
        }
        let has_sent = state.confirmed_ms.is_some() || points.last().is_none_or(|newest| newest.manifest.primary.is_same(&state.primary));
        Ok(if has_sent { Self::Sending } else { Self::TakenOver })
    }
}
