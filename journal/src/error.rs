//! Errors of the journal. `Full` is temporary: write back images, then retry. `Withdrawn` is final for this mount. The
//! others report a failed request or invalid data on the LUN.

use luna_format::{BlockNo, CheckError, Incarnation, Slot};

/// Result of a journal operation.
pub type Result<T, E = JournalError> = std::result::Result<T, E>;

/// Why a journal operation failed.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// The journal has no space now. Write back images, call [`crate::Journal::retire`], then retry.
    #[error("journal of slot {slot} is full: {wanted} images wanted, {free} free; checkpoint and retire first")]
    Full {
        /// Slot of the journal.
        slot: Slot,
        /// Number of images that the caller requested.
        wanted: u64,
        /// Number of images that fit now.
        free: u64,
    },
    /// The transaction does not fit even into an empty journal.
    #[error("journal of slot {slot}: a transaction of {wanted} images exceeds the limit of {limit}; split it")]
    TooLarge {
        /// Slot of the journal.
        slot: Slot,
        /// Number of images that the caller requested.
        wanted: u64,
        /// Maximum number of images.
        limit: u64,
    },
    /// An earlier write or flush of the journal failed, or the journal was closed. This host must stop using the volume.
    #[error("journal of slot {slot} is withdrawn ({cause}); unmount, check the LUN, mount again")]
    Withdrawn {
        /// Slot of the journal.
        slot: Slot,
        /// The first error.
        cause: String,
    },
    /// The journal was made by [`crate::Journal::read_only`].
    #[error("the volume is mounted read-only")]
    ReadOnly,
    /// The journal must be replayed before it can be opened.
    #[error("journal of slot {slot} is dirty (incarnation {incarnation}): it must be replayed before it is opened")]
    Dirty {
        /// Slot of the journal.
        slot: Slot,
        /// Incarnation that used the journal last.
        incarnation: Incarnation,
    },
    /// A newer incarnation owns the journal.
    #[error("journal of slot {slot} belongs to incarnation {found}, not to {ours}: this host no longer owns it")]
    NotOwner {
        /// Slot of the journal.
        slot: Slot,
        /// Incarnation in the header.
        found: Incarnation,
        /// Incarnation of this host.
        ours: Incarnation,
    },
    /// `close` was called before all images were written back and retired.
    #[error("journal of slot {slot} cannot be closed: sequence {durable} is durable, only {retired} is retired")]
    NotRetired {
        /// Slot of the journal.
        slot: Slot,
        /// Sequence number of the newest durable record.
        durable: u64,
        /// Sequence number of the newest retired record.
        retired: u64,
    },
    /// The proof does not cover this journal, so its owner may still write.
    #[error("journal of slot {slot} (incarnation {found}) must not be replayed: the proof is for {proof}")]
    Unproven {
        /// Slot of the journal.
        slot: Slot,
        /// Incarnation in the header.
        found: Incarnation,
        /// What the proof covers.
        proof: String,
    },
    /// A record is damaged, but a later one is valid. Stopping at the damage would lose acknowledged changes.
    #[error(
        "journal of slot {slot}: record {missing} at position {position} is damaged, but the later record {later} is valid; \
         run fsck, or accept the loss explicitly [J01]"
    )]
    Damaged {
        /// Slot of the journal.
        slot: Slot,
        /// Sequence number of the first damaged record.
        missing: u64,
        /// Ring position of that record.
        position: u64,
        /// Sequence number of a later, valid record.
        later: u64,
    },
    /// A home block is torn, and it is not known whether another host is writing it now.
    #[error("journal of slot {slot}: block {block} is torn, or another host is writing it now; retry the replay")]
    MaybeInFlight {
        /// Slot of the journal.
        slot: Slot,
        /// Address of the home block.
        block: BlockNo,
    },
    /// Another host has replayed this journal, or already uses it.
    #[error("journal of slot {slot} was replayed by another host in the meantime (next incarnation: {incarnation}); nothing was changed")]
    Overtaken {
        /// Slot of the journal.
        slot: Slot,
        /// Incarnation in the header now.
        incarnation: Incarnation,
    },
    /// An image whose header names another address or volume, or whose address cannot hold journaled metadata.
    #[error("journal of slot {slot}: the image for block {block} is not a valid metadata block for that address [J02]")]
    BadImage {
        /// Slot of the journal.
        slot: Slot,
        /// Home address of the image.
        block: BlockNo,
    },
    /// A field of the journal header is out of range.
    #[error("journal of slot {slot}: header field {what} is {found}, out of range [J03]")]
    BadHeader {
        /// Slot of the journal.
        slot: Slot,
        /// Name of the field.
        what: &'static str,
        /// Value of the field.
        found: u64,
    },
    /// A block was rejected, see [`CheckError`].
    #[error(transparent)]
    Check(#[from] CheckError),
    /// A request to the LUN failed.
    #[error("journal of slot {slot}: {what}: {source}")]
    Lun {
        /// Slot of the journal.
        slot: Slot,
        /// The operation that failed.
        what: &'static str,
        /// Error of the LUN.
        source: luna_lun::LunError,
    },
}
