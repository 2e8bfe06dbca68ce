//! Lends the claim of the LUN to device-mapper. The kernel gives a block device to one exclusive user, so the claim goes back and forth.

use luna_lun::Claim;
use parking_lot::Mutex;
use std::sync::Arc;

/// The claim of the LUN, and how many disks need it.
pub(crate) struct Lender {
    pub(crate) claim: Arc<Claim>,
    /// The loans, and whether another program has opened the LUN exclusively.
    state: Mutex<(usize, bool)>,
}

/// While it exists, tables may refer to the LUN.
pub(crate) struct Loan(Arc<Lender>);

impl Lender {
    pub(crate) fn new(claim: Arc<Claim>) -> Arc<Self> {
        Arc::new(Self { claim, state: Mutex::default() })
    }

    pub(crate) fn lend(self: &Arc<Self>) -> Loan {
        let mut state = self.state.lock();
        state.0 += 1;
        self.claim.hand_over();
        Loan(Arc::clone(self))
    }

    /// Claims the LUN again, unless it is inherited or claimed. Returns `false` if another program has it, perhaps only for a moment.
    pub(crate) fn claim_again(&self) -> bool {
        let mut state = self.state.lock();
        let result = if state.0 > 0 { Ok(true) } else { self.claim.take_back() };
        let was_lost = std::mem::replace(&mut state.1, !matches!(result, Ok(true)));
        match result {
            Ok(true) => {}
            _ if was_lost => {}
            Ok(false) => tracing::error!("another program has opened the LUN exclusively; end it: it may destroy data"),
            Err(e) => tracing::error!(error = %e, "cannot claim the LUN again"),
        }
        !state.1
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.0.state.lock().0 -= 1;
        self.0.claim_again();
    }
}
