//! Decides what happens to a VM while its host may be evicted. Fencing stops the writes of that instance, but not its network traffic.

use crate::rules::Rule;

/// How a host is doing on one of the volumes of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contact {
    /// It has its lease.
    Member,
    /// It has lost the LUN, but the other hosts can still tell it of an eviction.
    Connected,
    /// It would not learn of an eviction, or has been evicted.
    Isolated {
        /// A host that can use this volume has asked for the disks of the VM on another one.
        is_replaced: bool,
    },
}

/// What to do with the process of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Treatment {
    /// Let it run or continue.
    Run,
    /// Stop it, or keep it stopped.
    Suspend,
    /// It locks disks on another volume, which its next instance needs.
    Kill,
}

/// `has_rejoined` is [`Local::has_rejoined`](crate::Local::has_rejoined).
pub fn treatment(contacts: &[Contact], is_suspended: bool, has_rejoined: bool) -> Treatment {
    let is_isolated = contacts.iter().any(|contact| matches!(contact, Contact::Isolated { .. })) && Rule::Suspend.applies();
    let is_still_own = !has_rejoined && contacts.iter().all(|contact| *contact == Contact::Member);
    let stays_suspended = is_suspended && !is_still_own;
    if contacts.contains(&Contact::Isolated { is_replaced: true }) {
        Treatment::Kill
    } else if is_isolated || stays_suspended {
        Treatment::Suspend
    } else {
        Treatment::Run
    }
}
