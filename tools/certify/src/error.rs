//! Why a run cannot go on.

use luna_lun::LunError;

/// An error of a run.
#[derive(Debug, thiserror::Error)]
pub enum CertifyError {
    /// A request failed that no check expects to fail.
    #[error(transparent)]
    Lun(#[from] LunError),
    /// Anything else; the text says what to do.
    #[error("{0}")]
    Stopped(String),
}

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, CertifyError>;

pub(crate) fn stopped<T>(why: impl Into<String>) -> Result<T> {
    Err(CertifyError::Stopped(why.into()))
}
