//! The exchanges between hosts that are not part of the membership and lock protocols.
//!
//! They all travel as [`Packet::Activity`], behind a prefix that a release without the exchange takes for a damaged report and ignores.

use crate::links::wire::{Packet, decode_packet, encode_packet};
use serde::Serialize;
use std::sync::Arc;

/// The prefix repeats one byte this often, which is too long for any number in a report.
const PREFIX_BYTES: usize = 11;

/// An exchange, with the byte of its prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Exchange {
    /// `luns::first_map`.
    FirstMap = 0xff,
    /// `commands::image_users`.
    ImageUsers = 0xfe,
    /// `commands::dismissal`.
    Dismissal = 0xfd,
    /// `commands::freeze`.
    Freeze = 0xf9,
    /// `commands::writer_reports`.
    WriterReport = 0xf7,
    /// `commands::open_files`.
    OpenFiles = 0xf5,
}

impl Exchange {
    pub(crate) const ALL: [Self; 6] =
        [Self::FirstMap, Self::ImageUsers, Self::Dismissal, Self::Freeze, Self::WriterReport, Self::OpenFiles];

    pub(crate) fn prefix(self) -> [u8; PREFIX_BYTES] {
        [self as u8; PREFIX_BYTES]
    }

    /// Encodes a message of this exchange as a packet.
    pub(crate) fn encode(self, message: &impl Serialize) -> Vec<u8> {
        let bytes = postcard::to_vec(message).unwrap_or_default();
        encode_packet(&Packet::Activity([&self.prefix()[..], &bytes].concat()))
    }

    /// The exchange and the message in the content of a [`Packet::Activity`]; `None` for an activity report.
    pub(crate) fn split(bytes: &[u8]) -> Option<(Self, &[u8])> {
        Self::ALL.into_iter().find_map(|exchange| Some((exchange, bytes.strip_prefix(&exchange.prefix())?)))
    }

    /// Whether a host waits for these messages, so that they must arrive even without a network.
    pub(super) fn is_awaited(self) -> bool {
        match self {
            Self::FirstMap | Self::ImageUsers | Self::Freeze | Self::WriterReport | Self::OpenFiles => true,
            // A host that can read a mailbox can also read its eviction.
            Self::Dismissal => false,
        }
    }
}

/// A message as it goes through a mailbox: without an activity report, which would fill it. Its number must still arrive.
pub(crate) fn for_mail(payload: &Arc<[u8]>) -> Arc<[u8]> {
    match decode_packet(payload) {
        Some(Packet::Activity(bytes)) if !Exchange::split(&bytes).is_some_and(|(exchange, _)| exchange.is_awaited()) => {
            encode_packet(&Packet::Activity(Vec::new())).into()
        }
        _ => Arc::clone(payload),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_are_those_of_earlier_releases() {
        for (exchange, byte) in Exchange::ALL.into_iter().zip([0xff, 0xfe, 0xfd, 0xf9, 0xf7, 0xf5]) {
            let packet = exchange.encode(&7_u8);
            assert_eq!(packet, [&[3, 12][..], &[byte; 11], &[7]].concat());
            assert_eq!(Exchange::split(&packet[2..]), Some((exchange, &[7][..])));
        }
    }

    #[test]
    fn only_what_nobody_waits_for_is_left_out_of_the_mail() {
        let report = encode_packet(&Packet::Activity(vec![7; 9000])).into();
        std::assert_matches!(decode_packet(&for_mail(&report)), Some(Packet::Activity(bytes)) if bytes.is_empty());
        let space = encode_packet(&Packet::Space(vec![7; 9000])).into();
        assert_eq!(for_mail(&space), space);
        for exchange in Exchange::ALL {
            let message = exchange.encode(&7_u8).into();
            assert_eq!(for_mail(&message) == message, exchange != Exchange::Dismissal);
        }
    }
}
