//! The guarantees that a run can find to be broken.

use luna_fs::FsError;

/// The result of a step.
pub type Verdict<T = ()> = Result<T, Finding>;

/// Which guarantee was broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// An acknowledged write is missing, or an older one was repeated over it.
    WrongData,
    /// The same, for a mode, an owner or a time.
    WrongAttributes,
    /// A handle was resumed although another host has used its file.
    IgnoredRival,
    /// Processes on two hosts rely on file locks that exclude each other.
    ConflictingLocks,
    /// A VM goes on writing to one image although it has lost another.
    PartialVm,
    /// A file was given up although nobody has touched it.
    NeedlessLoss,
    /// An intact LUN was taken for a reverted one.
    ImaginedRevert,
    /// A request has failed without a reason.
    FailedRequest,
    /// One of the properties that all simulations check.
    Cluster,
}

impl Kind {
    /// A finding of this kind.
    pub fn found<T>(self, details: impl Into<String>) -> Verdict<T> {
        Err(Finding { kind: self, details: details.into() })
    }
}

/// A broken guarantee.
#[derive(Debug)]
pub struct Finding {
    pub(super) kind: Kind,
    pub(super) details: String,
}

impl From<String> for Finding {
    fn from(details: String) -> Self {
        Self { kind: Kind::Cluster, details }
    }
}

impl From<FsError> for Finding {
    fn from(error: FsError) -> Self {
        Self { kind: Kind::FailedRequest, details: error.to_string() }
    }
}
