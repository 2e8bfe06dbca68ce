//! Chooses the gRPC status of a failed call. Kubernetes decides by its code whether the operation may still take effect.

use luna_client::failure::one_line;
use luna_client::refusal::{DaemonTooOld, Refusal};
use luna_control::reply::FailureKind;
use rustix::io::Errno;
use std::io;
use tonic::{Code, Status};

/// A message travels in an HTTP/2 header, and may quote a request.
const MAX_MESSAGE_CHARS: usize = 1000;

/// An error, or the context of one, that determines the code.
#[derive(Debug)]
pub(crate) struct Coded {
    pub(crate) code: Code,
    pub(crate) message: String,
}

impl std::fmt::Display for Coded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

/// Makes a [`Coded`] from the name of a code and the arguments of `format!`.
macro_rules! coded {
    ($code:ident, $($message:tt)+) => {
        $crate::error::Coded { code: tonic::Code::$code, message: format!($($message)+) }
    };
}
pub(crate) use coded;

/// Refuses a request in which a required field is empty.
pub(crate) fn require(field: &str, value: &str) -> anyhow::Result<()> {
    anyhow::ensure!(!value.is_empty(), coded!(InvalidArgument, "the request has no {field}"));
    Ok(())
}

/// Turns `ENOENT`, and no other error, into `None`.
pub(crate) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    result.map(Some).or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(None) } else { Err(error) })
}

pub(crate) fn status_of(error: &anyhow::Error) -> Status {
    let code = code_of(error);
    let mut message: String = one_line(error).chars().take(MAX_MESSAGE_CHARS).collect();
    if code == Code::ResourceExhausted {
        message.push_str("; the volume or a quota is full: run 'luna status' and 'luna quota' on a node");
    }
    Status::new(code, message)
}

/// Whether the volume or a quota is full.
pub(crate) fn is_out_of_space(error: &anyhow::Error) -> bool {
    code_of(error) == Code::ResourceExhausted
}

fn code_of(error: &anyhow::Error) -> Code {
    if let Some(coded) = error.downcast_ref::<Coded>() {
        return coded.code;
    }
    if error.is::<DaemonTooOld>() || matches!(Refusal::kind_of(error), Some(FailureKind::Locked | FailureKind::InUse)) {
        return Code::FailedPrecondition;
    }
    match error.downcast_ref::<Errno>().copied().or_else(|| Errno::from_io_error(error.downcast_ref()?)) {
        Some(Errno::NOSPC | Errno::DQUOT) => Code::ResourceExhausted,
        Some(Errno::FBIG) => Code::OutOfRange,
        // Any other failure may have left a part of the work behind. With this code, Kubernetes repeats the call or undoes it.
        _ => Code::Unavailable,
    }
}
