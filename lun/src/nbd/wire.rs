//! Constants and fixed-size messages of the NBD protocol, for client and server.
//!
//! Fixed newstyle handshake, simple replies. All numbers are big-endian. The limits of the commands of `luna serve` are here, too.

use std::time::Duration;

/// `NBDMAGIC`: first eight bytes from a server.
pub const MAGIC_HELLO: u64 = 0x4e42_444d_4147_4943;
/// `IHAVEOPT`: second eight bytes from a newstyle server, and start of each option.
pub const MAGIC_OPTION: u64 = 0x4948_4156_454f_5054;
/// Start of each reply to an option.
pub const MAGIC_OPTION_REPLY: u64 = 0x0003_e889_0455_65a9;
/// Start of each request.
pub(crate) const MAGIC_REQUEST: u32 = 0x2560_9513;
/// Start of each simple reply.
pub(crate) const MAGIC_REPLY: u32 = 0x6744_6698;

/// Handshake flag: fixed newstyle.
pub const FLAG_FIXED: u16 = 1;
/// Handshake flag: no 124 zeroes after the reply to EXPORT_NAME.
pub const FLAG_NO_ZEROES: u16 = 2;

/// Option numbers.
pub mod opt {
    /// `NBD_OPT_EXPORT_NAME`.
    pub const EXPORT_NAME: u32 = 1;
    /// `NBD_OPT_ABORT`.
    pub const ABORT: u32 = 2;
    /// `NBD_OPT_LIST`.
    pub const LIST: u32 = 3;
    /// `NBD_OPT_INFO`.
    pub const INFO: u32 = 6;
    /// `NBD_OPT_GO`.
    pub const GO: u32 = 7;
    /// `LUNA` in ASCII. Private option of `luna serve`: a line of text with the identity of the client, or a command.
    pub const LUNA: u32 = 0x4c55_4e41;
}

/// Types of replies to options.
pub mod rep {
    /// `NBD_REP_ACK`.
    pub const ACK: u32 = 1;
    /// `NBD_REP_SERVER`.
    pub const SERVER: u32 = 2;
    /// `NBD_REP_INFO`.
    pub const INFO: u32 = 3;
    /// Set in every error.
    pub const ERROR: u32 = 1 << 31;
    /// `NBD_REP_ERR_UNSUP`.
    pub const ERR_UNSUP: u32 = ERROR | 1;
    /// `NBD_REP_ERR_POLICY`.
    pub const ERR_POLICY: u32 = ERROR | 2;
    /// `NBD_REP_ERR_INVALID`.
    pub const ERR_INVALID: u32 = ERROR | 3;
    /// `NBD_REP_ERR_UNKNOWN`.
    pub const ERR_UNKNOWN: u32 = ERROR | 6;
    /// `NBD_REP_ERR_SHUTDOWN`.
    pub const ERR_SHUTDOWN: u32 = ERROR | 7;
    /// `NBD_REP_ERR_TOO_BIG`.
    pub const ERR_TOO_BIG: u32 = ERROR | 9;
}

/// Information items of the option GO.
pub mod info {
    /// `NBD_INFO_EXPORT`.
    pub const EXPORT: u16 = 0;
    /// `NBD_INFO_BLOCK_SIZE`.
    pub const BLOCK_SIZE: u16 = 3;
}

/// Transmission flags: the capabilities of an export.
pub mod can {
    /// `NBD_FLAG_HAS_FLAGS`.
    pub const HAS_FLAGS: u16 = 1;
    /// `NBD_FLAG_READ_ONLY`.
    pub const READ_ONLY: u16 = 1 << 1;
    /// `NBD_FLAG_SEND_FLUSH`.
    pub const FLUSH: u16 = 1 << 2;
    /// `NBD_FLAG_SEND_FUA`.
    pub const FUA: u16 = 1 << 3;
    /// `NBD_FLAG_SEND_TRIM`.
    pub const TRIM: u16 = 1 << 5;
    /// `NBD_FLAG_SEND_WRITE_ZEROES`.
    pub const WRITE_ZEROES: u16 = 1 << 6;
    /// `NBD_FLAG_CAN_MULTI_CONN`.
    pub const MULTI_CONN: u16 = 1 << 8;
}

/// Commands.
pub mod cmd {
    /// `NBD_CMD_READ`.
    pub const READ: u16 = 0;
    /// `NBD_CMD_WRITE`.
    pub const WRITE: u16 = 1;
    /// `NBD_CMD_DISC`.
    pub const DISC: u16 = 2;
    /// `NBD_CMD_FLUSH`.
    pub const FLUSH: u16 = 3;
    /// `NBD_CMD_TRIM`.
    pub const TRIM: u16 = 4;
    /// `NBD_CMD_WRITE_ZEROES`.
    pub const WRITE_ZEROES: u16 = 6;
    /// Command flag: force to stable storage.
    pub const FLAG_FUA: u16 = 1;
    /// Command flag of WRITE_ZEROES: keep the space allocated.
    pub const FLAG_NO_HOLE: u16 = 2;
}

/// Error number in the replies of a server that is shutting down.
pub(crate) const SHUTDOWN: u32 = 108;

/// Bytes of a request header.
pub const REQUEST_BYTES: usize = 28;
/// Bytes of a simple reply header.
pub const REPLY_BYTES: usize = 16;
/// Maximum payload of a request, in bytes, for client and server.
pub const MAX_REQUEST: u32 = 32 << 20;

/// How long a fence waits for running requests.
pub const DRAIN_TIMEOUT: Duration = Duration::from_mins(1);
/// Timeout for the reply to a command. It must be longer than [`DRAIN_TIMEOUT`].
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(65);
/// Maximum distance of a fence from the newest incarnation that was connected or fenced. A fence cannot be undone, so a wrong number
/// could lock out a name forever.
pub const MAX_AHEAD: u64 = 1024;

/// A request header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Request {
    /// Command flags, see [`cmd`].
    pub flags: u16,
    /// See [`cmd`].
    pub command: u16,
    /// Chosen by the client; the reply has that of its request.
    pub handle: u64,
    /// Position on the export, in bytes.
    pub offset: u64,
    /// Length in bytes.
    pub len: u32,
}

impl Request {
    /// The bytes on the wire.
    #[inline]
    pub fn encode(&self) -> [u8; REQUEST_BYTES] {
        let mut out = [0; REQUEST_BYTES];
        out[0..4].copy_from_slice(&MAGIC_REQUEST.to_be_bytes());
        out[4..6].copy_from_slice(&self.flags.to_be_bytes());
        out[6..8].copy_from_slice(&self.command.to_be_bytes());
        out[8..16].copy_from_slice(&self.handle.to_be_bytes());
        out[16..24].copy_from_slice(&self.offset.to_be_bytes());
        out[24..28].copy_from_slice(&self.len.to_be_bytes());
        out
    }

    /// `None`: wrong magic number.
    #[inline]
    pub fn decode(bytes: &[u8; REQUEST_BYTES]) -> Option<Self> {
        (be32(bytes, 0) == MAGIC_REQUEST).then(|| Self {
            flags: be16(bytes, 4),
            command: be16(bytes, 6),
            handle: be64(bytes, 8),
            offset: be64(bytes, 16),
            len: be32(bytes, 24),
        })
    }
}

/// A simple reply header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reply {
    /// The NBD error number, 0 for success.
    pub error: u32,
    /// Chosen by the client; the reply has that of its request.
    pub handle: u64,
}

impl Reply {
    /// The bytes on the wire.
    #[inline]
    pub fn encode(&self) -> [u8; REPLY_BYTES] {
        let mut out = [0; REPLY_BYTES];
        out[0..4].copy_from_slice(&MAGIC_REPLY.to_be_bytes());
        out[4..8].copy_from_slice(&self.error.to_be_bytes());
        out[8..16].copy_from_slice(&self.handle.to_be_bytes());
        out
    }

    /// `None`: wrong magic number. `bytes` has at least [`REPLY_BYTES`].
    #[inline]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        (be32(bytes, 0) == MAGIC_REPLY).then(|| Self { error: be32(bytes, 4), handle: be64(bytes, 8) })
    }
}

/// Length of the next trim or zero request when `left` bytes remain. A server may refuse more than the maximum payload, and `nbd-server`
/// zeroes only the first 64 MiB of a longer range.
pub(crate) fn range_chunk(left: u64) -> u32 {
    left.min(MAX_REQUEST.into()) as u32
}

/// The big-endian u16 at `at`. Panics if `bytes` is too short.
#[inline]
pub fn be16(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}

/// The big-endian u32 at `at`. Panics if `bytes` is too short.
#[inline]
pub fn be32(bytes: &[u8], at: usize) -> u32 {
    u32::from(be16(bytes, at)) << 16 | u32::from(be16(bytes, at + 2))
}

/// The big-endian u64 at `at`. Panics if `bytes` is too short.
#[inline]
pub fn be64(bytes: &[u8], at: usize) -> u64 {
    u64::from(be32(bytes, at)) << 32 | u64::from(be32(bytes, at + 4))
}

/// Converts an NBD error number to an errno.
pub(crate) fn errno_of(error: u32) -> i32 {
    match error {
        1 => libc::EPERM,
        12 => libc::ENOMEM,
        22 => libc::EINVAL,
        28 => libc::ENOSPC,
        75 => libc::EOVERFLOW,
        95 => libc::EOPNOTSUPP,
        SHUTDOWN => libc::ESHUTDOWN,
        _ => libc::EIO,
    }
}

/// Converts an errno to an NBD error number.
pub fn error_of(errno: i32) -> u32 {
    match errno {
        libc::EPERM | libc::EROFS | libc::EACCES => 1,
        libc::ENOMEM => 12,
        libc::EINVAL => 22,
        libc::ENOSPC | libc::EDQUOT | libc::EFBIG => 28,
        libc::EOVERFLOW => 75,
        libc::EOPNOTSUPP => 95,
        libc::ESHUTDOWN => SHUTDOWN,
        _ => 5,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_decode_as_encoded_and_a_wrong_magic_fails() {
        let request = Request { flags: 1, command: cmd::WRITE, handle: 0x0102_0304_0506_0708, offset: 1 << 40, len: 4096 };
        let mut bytes = request.encode();
        assert_eq!(bytes[..4], [0x25, 0x60, 0x95, 0x13]);
        assert_eq!(Request::decode(&bytes), Some(request));
        bytes[0] ^= 1;
        assert_eq!(Request::decode(&bytes), None);
        let reply = Reply { error: 28, handle: 77 };
        assert_eq!(Reply::decode(&reply.encode()), Some(reply));
        assert_eq!(Reply::decode(&[0; 16]), None);
        for errno in [libc::EPERM, libc::EIO, libc::ENOMEM, libc::EINVAL, libc::ENOSPC] {
            assert_eq!(errno_of(error_of(errno)), errno);
        }
    }
}
