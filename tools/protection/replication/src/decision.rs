//! Failures that no retry can cure.

/// An administrator must decide how to go on.
#[derive(Debug)]
pub struct NeedsDecision(pub String);

impl std::fmt::Display for NeedsDecision {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NeedsDecision {}
