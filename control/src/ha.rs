//! The events that `luna ha` and its service have the daemon record.

/// The numbers are stored in the membership log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HaEvent {
    /// `luna ha --enable`. The new membership record also wakes the idle services.
    Enabled = 1,
    /// `luna ha --disable`.
    Disabled = 2,
    /// The host has started a VM that was down.
    Restarted = 3,
    /// It could not start one.
    StartFailed = 4,
    /// It has killed its instance of a VM that another host has taken over.
    Killed = 5,
    /// A VM waits for an administrator, because hosts have failed soon after they started it.
    Held = 6,
    /// `luna ha --drain`.
    Drained = 7,
    /// `luna ha --undrain`.
    Undrained = 8,
}

impl HaEvent {
    /// `None` for an event of a later release.
    pub fn from_number(number: u64) -> Option<Self> {
        let all =
            [Self::Enabled, Self::Disabled, Self::Restarted, Self::StartFailed, Self::Killed, Self::Held, Self::Drained, Self::Undrained];
        all.into_iter().find(|event| *event as u64 == number)
    }
}
