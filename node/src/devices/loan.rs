//! Lends the daemon's claim on the LUN to device-mapper. The kernel allows only one exclusive opener of a block device, so the daemon gives up
//! its claim while any table refers to the LUN, and takes it again afterwards.

use luna_lun::Claim;
use parking_lot::Mutex;
use std::sync::Arc;

/// The claim on the LUN, with a count of the images that have borrowed it.
pub(crate) struct Lender {
    pub(crate) claim: Arc<Claim>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    loans: usize,
    /// The last attempt to reclaim the LUN failed, and has been logged.
    is_claim_lost: bool,
}

/// Tables may refer to the LUN for as long as this value exists.
pub(crate) struct Loan {
    lender: Arc<Lender>,
}

impl Lender {
    pub(crate) fn new(claim: Arc<Claim>) -> Arc<Self> {
        Arc::new(Self { claim, state: Mutex::default() })
    }

    pub(crate) fn lend(self: &Arc<Self>) -> Loan {
        let mut state = self.state.lock();
        state.loans += 1;
        self.claim.hand_over();
        Loan { lender: Arc::clone(self) }
    }

    /// Reclaims the LUN, unless the claim is on loan or already held. Returns `false` if another process holds it, perhaps only briefly.
    pub(crate) fn reclaim(&self) -> bool {
        let mut state = self.state.lock();
        let result = if state.loans > 0 { Ok(true) } else { self.claim.take_back() };
        let was_lost = std::mem::replace(&mut state.is_claim_lost, !matches!(result, Ok(true)));
        match result {
            Ok(true) => {}
            _ if was_lost => {}
            Ok(false) => tracing::error!("another process has opened the LUN exclusively; stop it, because it may destroy data"),
            Err(e) => tracing::error!(error = %e, "cannot reclaim the LUN"),
        }
        !state.is_claim_lost
    }
}

impl std::fmt::Debug for Loan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Loan").field(&self.lender.claim).finish()
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.lender.state.lock().loans -= 1;
        self.lender.reclaim();
    }
}
