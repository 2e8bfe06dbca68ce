//! Why input was not accepted.

/// The texts can quote the input, so they must be escaped before they are printed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The link has failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The other side has closed the connection between two frames.
    #[error("the connection was closed")]
    Closed,
    /// The other side does not speak this protocol.
    #[error("the connection began with '{0}' instead of Luna's greeting; the remote shell must print nothing when it runs a command")]
    Greeting(String),
    /// The two releases have no version in common.
    #[error("the other site needs version {0} of the replication protocol; upgrade luna on the site with the older release")]
    Version(u8),
    /// A frame was changed on the way.
    #[error("the stream is damaged: {0}")]
    Damaged(&'static str),
    /// The input is intact, but breaks a rule.
    #[error("{0}")]
    Invalid(String),
}

/// Fails with [`Error::Invalid`] unless `condition` holds.
pub(crate) fn require(condition: bool, problem: &str) -> Result<(), Error> {
    if condition { Ok(()) } else { Err(Error::Invalid(problem.to_owned())) }
}

pub(crate) fn from_json<T: serde::de::DeserializeOwned>(bytes: &[u8], max_bytes: usize) -> Result<T, Error> {
    require(bytes.len() <= max_bytes, "a JSON document is too large")?;
    serde_json::from_slice(bytes).map_err(|error| Error::Invalid(shortened(&format!("invalid JSON: {error}"), 200)))
}

pub(crate) fn shortened(text: &str, max_characters: usize) -> String {
    text.chars().take(max_characters).collect()
}
