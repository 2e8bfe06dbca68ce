//! The check that the daemon makes just before it sends a write of a Paxos register.

use super::World;

impl World {
    /// Whether the host drops its queued write of `block`.
    pub(super) fn withholds(&self, host: usize, block: u64) -> bool {
        let Some(slot) = (0..self.layout.slots).find(|slot| self.layout.px(*slot) == block) else { return false };
        let Some(core) = &self.hosts[host].core else { return false };
        self.queues_register_writes && core.register_until().is_none_or(|end| end <= self.now) && !core.keeps_register(slot)
    }
}
