//! The version of this executable.

/// What `luna --version` prints after the name.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("LUNA_COMMIT"), ")");
