//! The data of a write, as a part of the request or as a copy.

use luna_lun::AlignedBuf;

/// As many zeroes as the largest request has bytes.
pub(super) static ZEROES: [u8; 1 << 20] = [0; 1 << 20];

/// Whether `data` is a part of [`ZEROES`]. The comparison ends at the first difference.
pub(super) fn is_zeroes(data: &[u8]) -> bool {
    ZEROES.starts_with(data)
}

pub(super) enum WriteData<'a> {
    Request(&'a [u8]),
    /// So many zeroes. They need no copy.
    Zeroes(usize),
    /// So many bytes at the beginning of a page-aligned buffer.
    Copy(AlignedBuf, usize),
}

impl WriteData<'_> {
    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            Self::Request(data) => data,
            Self::Zeroes(len) => &ZEROES[..*len],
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
            Self::Zeroes(len) => WriteData::Zeroes(len),
            Self::Copy(buf, len) => WriteData::Copy(buf, len),
        }
    }
}
