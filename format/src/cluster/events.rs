//! The numbers of the events in the membership log, and what their fields mean.

/// Event: two hosts write to one image at the same time. `name` is the end of its path, `argument` both slots (bit = slot).
pub const EVENT_TWO_WRITERS: u16 = 1;
/// Event: the host could not use the LUN for `argument` milliseconds.
pub const EVENT_LUN_AWAY: u16 = 2;
/// Event: the host has found damaged metadata.
pub const EVENT_DAMAGE: u16 = 3;
/// Event: the volume uses the LUN with the number `argument` from now on. `name` is the end of its address.
pub const EVENT_LUN_ADDED: u16 = 4;
/// Event: a LUN is being evacuated. The lower half of `argument` is its number, the upper half 1 + the number of the LUN that replaces it, or
/// 0. `name` is the end of its address.
pub const EVENT_LUN_LEAVES: u16 = 5;
/// Event: the volume no longer uses the LUN with the number `argument`. `name` is the end of its address.
pub const EVENT_LUN_LEFT: u16 = 6;
/// Event: the volume has grown to `argument` bytes.
pub const EVENT_GROWN: u16 = 7;
/// Event: an image was rolled back to a snapshot. `name` identifies both.
pub const EVENT_ROLLBACK: u16 = 8;
/// Event: an application got an error because the volume is full.
pub const EVENT_FULL: u16 = 9;
/// Event: the volume has space again, `argument` bytes.
pub const EVENT_SPACE: u16 = 10;
/// Event: an administrator knows that the host `name`, which has failed, will not return.
pub const EVENT_FORGET: u16 = 11;
/// Event: the backing storage of a LUN is full, so writes block.
pub const EVENT_STORAGE_FULL: u16 = 12;
/// Event: the storage has space again.
pub const EVENT_STORAGE_SPACE: u16 = 13;

/// `method` of a SETTING: the proposer also records [`EVENT_GROWN`] if the volume grows. Earlier releases write 0, and in their records
/// every new `shape` means a larger volume.
pub const TELLS_GROWTH: u16 = 1;
/// Event: the volume label was changed to `name`.
pub const EVENT_LABEL: u16 = 16;
/// Event: the volume was made from a copy of the volume whose identity is in `host_id`.
pub const EVENT_RESIGNATURED: u16 = 17;
/// Event: an administrator has declared these LUNs the original, and the earlier members were dropped.
pub const EVENT_DECLARED_ORIGINAL: u16 = 18;
/// Event: the host has frozen the volume and thawed it again. The low half of `argument` is the duration in milliseconds, and the high half the number
/// of such events that the host has omitted since its previous one.
pub const EVENT_FREEZE: u16 = 19;
/// Event: a freeze has ended early, for the reason in `name`. `argument` is as in [`EVENT_FREEZE`].
pub const EVENT_FREEZE_BROKEN: u16 = 20;

/// Event: the host has deleted a disk image. `name` is the end of its path. `argument` is its size in bytes, and has the
/// [`Cause`](crate::retained::Cause) from bit [`IMAGE_CAUSE_SHIFT`] on.
pub const EVENT_IMAGE_DELETED: u16 = 21;
/// See [`EVENT_IMAGE_DELETED`].
pub const IMAGE_CAUSE_SHIFT: u32 = 61;
/// Event: the host has deleted `argument` further images, which have no event of their own.
pub const EVENT_IMAGES_DELETED: u16 = 22;
/// Event: a retained image was freed before it expired, because its space was needed. `name` is the end of its path.
pub const EVENT_RETAINED_FREED: u16 = 23;
/// Event: repeats an eviction whose record will be overwritten ([`crate::past_failure`]).
pub const EVENT_PAST_FAILURE: u16 = 24;
/// Event: defragmentation has met an error at byte `argument` of an image. `name` is the end of its path.
pub const EVENT_DEFRAG_FAILED: u16 = 25;
/// Event: block `argument`, which belongs to the redundant structure `name`, is unreadable.
pub const EVENT_BAD_BLOCK: u16 = 26;
/// Event: such a block was rewritten.
pub const EVENT_BAD_BLOCK_REWRITTEN: u16 = 27;
/// Event: the host has resumed its open files after a pause of `argument` milliseconds. `name` says what had interrupted it.
pub const EVENT_RESUMED: u16 = 28;
/// Event: an open file was not resumed. `name` is the end of its path, and `argument` the number of further files that have no event.
pub const EVENT_NOT_RESUMED: u16 = 29;
/// Event: high availability has acted on the VM or host `name`. `argument` is the number of a `luna_control::ha::HaEvent`.
pub const EVENT_HA: u16 = 30;
