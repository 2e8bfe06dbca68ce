//! The data of a write, as a part of the request or as a copy.

use crate::file::write::copy_pool::{Admission, CopyPool, PooledCopy};
use std::sync::Arc;

/// As many zeroes as the largest request has bytes.
pub(in crate::file) static ZEROES: [u8; 1 << 20] = [0; 1 << 20];

/// Maps all of [`ZEROES`] now. If this process is killed while the kernel faults in a page of a reply, that request fails.
pub(crate) fn populate_zeroes() {
    std::hint::black_box(&ZEROES).iter().step_by(4096).for_each(|byte| _ = std::hint::black_box(*byte));
}

/// Whether `data` is a part of [`ZEROES`]. The comparison ends at the first difference.
pub(in crate::file) fn is_zeroes(data: &[u8]) -> bool {
    ZEROES.starts_with(data)
}

pub(in crate::file) enum WriteData<'a> {
    Request(&'a [u8]),
    /// This many zeroes, which need no copy.
    Zeroes(usize),
    Copy(PooledCopy, Option<Admission>),
}

impl WriteData<'_> {
    pub(in crate::file) fn bytes(&self) -> &[u8] {
        match self {
            Self::Request(data) => data,
            Self::Zeroes(len) => &ZEROES[..*len],
            Self::Copy(copy, _) => copy.bytes(),
        }
    }

    /// For use after the request. If a copy is needed, `admit` is called first, with its length.
    pub(in crate::file) fn into_copy(self, pool: &Arc<CopyPool>, admit: impl FnOnce(usize) -> Option<Admission>) -> WriteData<'static> {
        match self {
            Self::Request(data) => {
                let admission = admit(data.len());
                WriteData::Copy(pool.copy(data), admission)
            }
            Self::Zeroes(len) => WriteData::Zeroes(len),
            Self::Copy(copy, admission) => WriteData::Copy(copy, admission),
        }
    }

    /// Takes the admission of a copy, so that it can outlive the data.
    pub(in crate::file) fn take_admission(&mut self) -> Option<Admission> {
        match self {
            Self::Copy(_, admission) => admission.take(),
            Self::Request(_) | Self::Zeroes(_) => None,
        }
    }
}
