//! Which hosts run the service. Each one leaves a note on the volume, because a lock would keep the mount busy.

use anyhow::Result;
use luna_client::jobs::JobStore;
use serde::{Deserialize, Serialize};

const SUFFIX: &str = ".host";
/// How often a service renews its note.
pub(crate) const RENEWAL_MS: u64 = 60_000;
const MAX_AGE_MS: u64 = 3 * RENEWAL_MS;

#[derive(Serialize, Deserialize)]
pub(crate) struct Presence {
    pub slot: u16,
    pub host: String,
    pub time_ms: i64,
}

impl Presence {
    pub(crate) fn announce(&self, store: &JobStore) -> Result<()> {
        store.write(&format!("{}{SUFFIX}", self.slot), self)
    }

    /// The services that have been seen recently.
    pub(crate) fn all(store: &JobStore, now_ms: i64) -> Result<Vec<Self>> {
        let notes = store.names(SUFFIX)?.into_iter().filter_map(|name| store.read::<Self>(&name).ok()?);
        Ok(notes.filter(|note| note.time_ms.abs_diff(now_ms) <= MAX_AGE_MS).collect())
    }
}
