//! Messages between hosts about free space, so that a host need not read groups that others use.
//!
//! When a host has written back a group header, it sends the counts of this group to all members ([`take_news`],
//! [`apply_news`]). A new host reads all headers once. The last changes of a host that has left or failed were not
//! sent. So one member then reads all headers and sends everything ([`queue_all_news`]). `node/src/reports/space.rs` decides
//! when.
//!
//! Invariant: only counts that are on the LUN are sent. Counts in memory can be lost if the host fails.

use crate::metadata::group_hints::Counts;
use crate::volume::Volume;
use zerocopy::{FromBytes, IntoBytes};

/// Maximum number of groups in a message, so that it fits into one block of a mailbox.
const MAX_GROUPS_PER_MESSAGE: usize = 100;

/// Returns the changes since the last call, as messages for all other members. Also allows searches in groups again
/// whose lock another host has taken.
pub fn take_news(vol: &Volume) -> Vec<Vec<u8>> {
    let news: Vec<Counts> = {
        let hints = &mut vol.meta.lock().hints;
        hints.retry_lost();
        std::mem::take(&mut hints.news).into_values().collect()
    };
    news.chunks(MAX_GROUPS_PER_MESSAGE).map(|some| some.as_bytes().to_vec()).collect()
}

impl Volume {
    /// All that this host knows, as one message for [`apply_news`] in its successor. No header may be dirty.
    pub(crate) fn known_space(&self) -> Vec<u8> {
        let meta = self.meta.lock();
        let known: Vec<Counts> = (0..self.sb().ag_count).map(|ag| meta.hints.counts(ag)).filter(|counts| counts.version > 0).collect();
        known.as_bytes().to_vec()
    }
}

/// Applies a message from another host.
pub fn apply_news(vol: &Volume, message: &[u8]) {
    let mut meta = vol.meta.lock();
    for bytes in message.as_chunks::<{ size_of::<Counts>() }>().0 {
        let sane = |c: &Counts| u64::from(c.free) <= vol.sb().ag_blocks && c.free_meta.max(c.data_room) <= c.free;
        if let Some(counts) = Counts::read_from_bytes(bytes).ok().filter(sane) {
            meta.hints.update_counts(counts, false);
        }
    }
}

/// Reads all headers, and queues the counts of all groups that were ever used for [`take_news`].
pub fn queue_all_news(vol: &Volume) {
    super::survey::refresh_hints(vol);
    let mut meta = vol.meta.lock();
    for ag in 0..vol.sb().ag_count {
        let counts = meta.hints.counts(ag);
        let changing = meta.get(vol.sb().ag_region(ag).0).is_some_and(|c| c.dirty.is_some());
        // `mkfs` writes version 1. A dirty header is sent after its write-back.
        if counts.version > 1 && !changing {
            meta.hints.news.insert(ag, counts);
        }
    }
}
