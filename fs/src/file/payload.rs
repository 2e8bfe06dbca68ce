//! The data of a write, as a part of the request or as a copy.

use luna_lun::AlignedBuf;

pub(super) enum WriteData<'a> {
    Request(&'a [u8]),
    /// So many bytes at the beginning of a page-aligned buffer.
    Copy(AlignedBuf, usize),
}

impl WriteData<'_> {
    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            Self::Request(data) => data,
            Self::Copy(buf, len) => &buf.bytes()[..*len],
        }
    }

    /// For use after the request.
    pub(super) fn into_copy(self) -> WriteData<'static> {
        match self {
            Self::Request(data) => {
                let mut buf = AlignedBuf::new(data.len());
                buf.bytes_mut()[..data.len()].copy_from_slice(data);
                WriteData::Copy(buf, data.len())
            }
            Self::Copy(buf, len) => WriteData::Copy(buf, len),
        }
    }
}
