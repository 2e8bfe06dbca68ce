//! The number that says whose a copy is. The module `owners` of `luna-guests` assigns it.

use crate::short_hash::short_hash;
use serde::{Deserialize, Serialize};

/// The 52 bits that any reader of JSON represents exactly.
const HEX_DIGITS: usize = 13;

/// Identifies a guest for its whole life. A later guest with its ID, its name or its path has another number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GuestNumber(pub u64);

impl GuestNumber {
    /// The number that all hosts derive from these words.
    pub fn derived_from(words: &[&str]) -> Self {
        Self(u64::from_str_radix(&short_hash(words)[..HEX_DIGITS], 16).unwrap_or_default())
    }
}
