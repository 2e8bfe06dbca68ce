//! What the lock cache asks of the owner of the cached data.

use super::threads::Job;
use crate::mode::Mode;
use crate::name::{Name, ValueBlock};

/// The error of the layer above, which could not write back what a lock protects.
pub type DowngradeError = Box<dyn std::error::Error + Send + Sync>;

/// Called when the locks of this host change. Implemented by the owner of the cached data.
pub trait Hooks: Send + Sync {
    /// This host is about to downgrade. No hold above `to` exists, and new ones wait. Write back dirty data, and
    /// invalidate what `to` does not protect. May do I/O; runs on a worker thread. Returns a contribution to the value
    /// block.
    ///
    /// # Errors
    /// The write-back failed. The host is then withdrawn, and no other host gets the lock before recovery.
    fn downgrade(&self, name: &Name, from: Mode, to: Mode) -> Result<Option<ValueBlock>, DowngradeError>;
    /// Called before [`Self::downgrade`], under the same rules. If the downgrade would block for long, returns `true` and calls `again`
    /// later, so that it does not occupy a worker. `again` must be called even if the cache is withdrawn meanwhile. Local waiters are
    /// served once before the retry, because one of them may remove the obstacle.
    fn delays_downgrade(&self, _name: &Name, _from: Mode, _again: Job) -> bool {
        false
    }
    /// The manager granted `to`. Invalidate data that was cached without a lock. Must be fast; called before any caller
    /// gets a hold.
    fn granted(&self, name: &Name, from: Mode, to: Mode, value: &ValueBlock);
    /// This host will release an EX lock within a short time. Work that the release needs can begin now. Must be fast.
    fn expect_release(&self, _name: &Name) {}
    /// Another host has asked for this lock. Returns work that shortens the downgrade, and can be done while the lock is still in use. It
    /// runs on a worker of the downgrades, and the request takes effect when it has ended. Must not wait for another thread.
    fn preparation(&self, _name: &Name) -> Option<Job> {
        None
    }
    /// Another host wants to read a name that is in use here. Returns the newest value block for it. Must be fast.
    fn value(&self, _name: &Name) -> Option<ValueBlock> {
        None
    }
}

/// Hooks that do nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoHooks;

impl Hooks for NoHooks {
    fn downgrade(&self, _: &Name, _: Mode, _: Mode) -> Result<Option<ValueBlock>, DowngradeError> {
        Ok(None)
    }
    fn granted(&self, _: &Name, _: Mode, _: Mode, _: &ValueBlock) {}
}
