//! Decompresses a gzip file, which may have several members, and other data after the last one.
//!
//! Invariant: trailing data is ignored only if it is unlikely to be a member with a damaged header, whose loss would shorten the image.

use flate2::bufread::GzDecoder;
use std::io::{self, BufRead, Read};

/// The first byte of a member.
const ID1: u8 = 0x1f;
/// The two bytes after it.
const ID2_AND_METHOD: &[u8] = b"\x8b\x08";
/// OpenWrt appends its metadata and a signature, which have a few KiB at most.
const MAX_SIGNATURE_BYTES: usize = 64 << 10;
/// Tapes and `dd conv=sync` fill the last block with zeros.
const MAX_PADDING_BYTES: usize = 4 << 20;

/// What follows the last member.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Trailer {
    /// Nothing, or only padding.
    Empty,
    /// This many bytes, which are not part of the image.
    Signature(usize),
    /// Data that may belong to the image.
    Doubtful,
}

pub(super) struct Decoder<R> {
    /// `None` only while the next member is being opened.
    member: Option<GzDecoder<R>>,
    has_several_members: bool,
}

impl<R: BufRead> Decoder<R> {
    pub(super) fn new(input: R) -> Self {
        Self { member: Some(GzDecoder::new(input)), has_several_members: false }
    }

    /// Examines the rest of the input, after all members have been read.
    pub(super) fn finish(self) -> io::Result<Trailer> {
        let mut rest = Vec::new();
        if let Some(member) = self.member {
            member.into_inner().take(MAX_PADDING_BYTES as u64 + 1).read_to_end(&mut rest)?;
        }
        let is_padding = !self.has_several_members && rest.len() <= MAX_PADDING_BYTES && rest.iter().all(|byte| *byte == 0);
        if rest.is_empty() || is_padding {
            return Ok(Trailer::Empty);
        }
        let may_be_member = self.has_several_members || rest.len() > MAX_SIGNATURE_BYTES || rest[1..].starts_with(ID2_AND_METHOD);
        Ok(if may_be_member { Trailer::Doubtful } else { Trailer::Signature(rest.len()) })
    }
}

impl<R: BufRead> Read for Decoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.member {
            let len = member.read(buffer)?;
            if len > 0 || buffer.is_empty() || member.get_mut().fill_buf()?.first() != Some(&ID1) {
                return Ok(len);
            }
            self.member = self.member.take().map(|member| GzDecoder::new(member.into_inner()));
            self.has_several_members = true;
        }
        Ok(0)
    }
}
