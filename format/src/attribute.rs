//! The extended attributes that mean something to Luna: their names, and the texts that both `luna` and the daemon read or write.
//!
//! A command that users may run on their own files reaches the daemon through such an attribute, so that the kernel checks their rights. Only
//! [`SHARED`], [`LIMIT`], [`LOST_WRITES`] with its index, and [`IMPORT_SOURCE`] are stored with the file ([`crate::xattr`]).
//!
//! Invariant: names and texts do not change, because a command and a daemon can be of different releases.

use crate::quota::MAX_AMOUNT;
use std::fmt;

/// Where `luna import` has taken an image from, as text.
pub const IMPORT_SOURCE: &str = "user.luna.import.source";

/// What the CSI driver has recorded about an image or a snapshot, as JSON. Clones and snapshots do not inherit it.
pub const CSI_RECORD: &str = "user.luna.csi";

/// Reading it returns a token that proves that the caller may read the file. The token works only for the same user, and becomes invalid
/// when the owner, group or read permissions of the file change. It is valid only on this mount, and grants access to the content only
/// for a short time.
pub const TOKEN: &str = "user.luna.token";

/// Reading it on any file or directory returns the UUID of the volume, as 32 hexadecimal digits.
pub const VOLUME: &str = "user.luna.volume";

/// Takes a [`MakeRequest`]. It is written to the target and holds a [`TOKEN`] of the source, so the kernel checks the rights of the caller for
/// both files.
pub const MAKE: &str = "user.luna.make";

/// With the suffix `TOKEN:BLOCK`: the changes since the version with this token, from this block on. Each line has an offset, a length and
/// `data` or `zero`. The last line has the block from which the next call continues, or `end`.
pub const DIFF: &str = "user.luna.diff:";

/// With a block number as suffix: the ranges of a snapshot that hold data, from this block on, in the form of [`DIFF`]. Unlike `SEEK_HOLE`,
/// one call does a limited amount of work. Other files do not have this attribute.
pub const DATA: &str = "user.luna.data:";

/// With a block number as suffix: the first inherited block at or after that one, or `end`. With the suffix 0, a file that inherits nothing
/// returns `end PROOF`.
pub const INHERITED: &str = "user.luna.lent:";

/// Reading it returns a [`Space`].
pub const SPACE: &str = "user.luna.space";

/// Like [`SPACE`], but fails with EAGAIN instead of waiting while a deleted snapshot is being freed. After half a second it fails with EBUSY, and
/// the next call continues the count.
pub const SPACE_NOW: &str = "user.luna.space:now";

/// Like [`SPACE_NOW`], but avoids reading long deadlists. It then leaves out the blocks that store them, at most one for 125 listed ones.
pub const SPACE_QUICK: &str = "user.luna.space:quick";

/// With a byte offset as suffix, initially 0: an [`ExtentReport`] about the file from that offset on.
pub const EXTENTS: &str = "user.luna.extents:";

/// Reading this extended attribute returns the quota to which a file is charged: `id dir blocks files used-blocks used-files is-counting`,
/// with `none` instead of a limit that does not exist. It takes a [`QuotaRequest`].
///
/// The kernel lets only root use it.
pub const QUOTA: &str = "trusted.luna.quota";

/// The administrator sets this attribute on an image that several VMs share.
pub const SHARED: &str = "user.luna.shared";

/// The [`Limit`] of an image. Only root can read or change attributes with such a name.
pub const LIMIT: &str = "trusted.luna.limit";

/// Marks a file that lacks data whose write had succeeded, or that a repair has left with data of another file. Nobody can read it.
/// Whoever has dealt with the file removes it, and so does a truncation to 0 bytes.
pub const LOST_WRITES: &str = "user.luna.lost_writes";

/// With an inode number as suffix, on the root directory: that file may have the mark [`LOST_WRITES`].
pub const LOST_WRITES_INDEX: &str = "trusted.luna.lost_writes.";

/// On the root directory: files that the index does not list may have the mark [`LOST_WRITES`] too. The value is a little-endian counter of
/// 64 bits.
pub const LOST_WRITES_OVERFLOW: &str = "trusted.luna.lost_writes.more";

/// Root can read this on the root directory. For the first few files with [`LOST_WRITES`], it has the inode number, a colon, the path if that
/// is known, and a NUL byte.
pub const FILES_WITH_LOST_WRITES: &str = "user.luna.files_with_lost_writes";
/// In [`FILES_WITH_LOST_WRITES`], this inode number stands for [`LOST_WRITES_OVERFLOW`].
pub const UNLISTED_FILES: u64 = 0;

/// What is written to [`MAKE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MakeRequest<'a> {
    /// What happens to the file.
    pub action: MakeAction<'a>,
    /// The new snapshot or clone becomes durable only with the next fsync(2) of a directory.
    pub defers_sync: bool,
}

/// The operations of [`MAKE`]. Unless noted otherwise, the text is the [`TOKEN`] of the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MakeAction<'a> {
    /// Turns the empty file into a snapshot of the source.
    Snapshot(&'a str),
    /// Adds the empty file to a group of snapshots that are taken at the same instant.
    GroupSnapshot {
        /// The token of the image.
        token: &'a str,
        /// A random number that all members share.
        group: u64,
        /// The last member gives the size of the group. That creates all its snapshots, or none.
        count: Option<usize>,
    },
    /// Turns the empty file into a clone of the source.
    Clone(&'a str),
    /// Turns the empty file into a clone of an ancestor of the source, which has several children and may have no name. Only root may do this.
    CloneAncestor {
        /// The token of the source.
        token: &'a str,
        /// How many origins lie between the two, including the ancestor.
        generations: u32,
    },
    /// Replaces the content of the image by that of a snapshot.
    Rollback(&'a str),
    /// Fails as the rollback would, but changes nothing.
    CheckRollback(&'a str),
    /// Copies a part of what the image inherits, from this block on.
    Split(u64),
    /// Separates the image from its origin. The text is the proof from [`INHERITED`] that nothing is left to copy.
    EndSplit(&'a str),
}

impl<'a> MakeRequest<'a> {
    /// Reads a request. `None` if it is malformed or unknown.
    pub fn parse(value: &'a [u8]) -> Option<Self> {
        let mut words: Vec<&str> = std::str::from_utf8(value).ok()?.split_whitespace().collect();
        let defers_sync = words.pop_if(|last| *last == "later").is_some();
        let action = match words[..] {
            ["snapshot", token] => MakeAction::Snapshot(token),
            ["announce", token, group] => MakeAction::GroupSnapshot { token, group: group.parse().ok()?, count: None },
            ["snapshot", token, group, count] => {
                MakeAction::GroupSnapshot { token, group: group.parse().ok()?, count: Some(count.parse().ok()?) }
            }
            ["clone", token] => MakeAction::Clone(token),
            ["clone-ancestor", token, generations] => MakeAction::CloneAncestor { token, generations: generations.parse().ok()? },
            ["rollback", token] => MakeAction::Rollback(token),
            ["check-rollback", token] => MakeAction::CheckRollback(token),
            ["split", block] => MakeAction::Split(block.parse().ok()?),
            ["split", "end", proof] => MakeAction::EndSplit(proof),
            _ => return None,
        };
        Some(Self { action, defers_sync })
    }
}

impl fmt::Display for MakeRequest<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.action {
            MakeAction::Snapshot(token) => write!(f, "snapshot {token}"),
            MakeAction::GroupSnapshot { token, group, count: None } => write!(f, "announce {token} {group}"),
            MakeAction::GroupSnapshot { token, group, count: Some(count) } => write!(f, "snapshot {token} {group} {count}"),
            MakeAction::Clone(token) => write!(f, "clone {token}"),
            MakeAction::CloneAncestor { token, generations } => write!(f, "clone-ancestor {token} {generations}"),
            MakeAction::Rollback(token) => write!(f, "rollback {token}"),
            MakeAction::CheckRollback(token) => write!(f, "check-rollback {token}"),
            MakeAction::Split(block) => write!(f, "split {block}"),
            MakeAction::EndSplit(proof) => write!(f, "split end {proof}"),
        }?;
        f.write_str(if self.defers_sync { " later" } else { "" })
    }
}

/// Identifies a quota. The default stands for no quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuotaId {
    /// The block that holds its limits.
    pub block: u64,
    /// The inode number of its directory.
    pub dir: u64,
}

/// What is written to [`QUOTA`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaRequest {
    /// Gives the directory a quota, or new limits. `None` means unlimited.
    Limit {
        /// The limit on allocated blocks.
        blocks: Option<u64>,
        /// The limit on files and directories.
        files: Option<u64>,
    },
    /// Makes the file count toward this quota. Fails with EEXIST for a directory that has its own, and with ESTALE or ENODATA if the quota
    /// has been removed.
    Join(QuotaId),
    /// Charges a file to this quota as a rename into its directory would. Unlike [`Self::Join`], it fails with ENOSPC if the file does not
    /// fit, and the blocks that a clone shares with its template stay charged where they are.
    Charge(QuotaId),
    /// Declares that all files below the directory have joined its quota.
    Counted,
    /// Removes the quota of the directory. Fails with EBUSY while other files count toward it.
    Remove,
}

impl QuotaRequest {
    /// Reads a request. `None` if it is malformed or unknown, or if a limit is too large to store.
    pub fn parse(value: &[u8]) -> Option<Self> {
        let words: Vec<&str> = std::str::from_utf8(value).ok()?.split_whitespace().collect();
        let limit = |word: &str| match word {
            "none" => Some(None),
            _ => word.parse().ok().filter(|limit| *limit < MAX_AMOUNT.cast_unsigned() / 2).map(Some),
        };
        match words[..] {
            ["limit", blocks, files] => Some(Self::Limit { blocks: limit(blocks)?, files: limit(files)? }),
            ["join", block, dir] => Some(Self::Join(QuotaId { block: block.parse().ok()?, dir: dir.parse().ok()? })),
            ["charge", block, dir] => Some(Self::Charge(QuotaId { block: block.parse().ok()?, dir: dir.parse().ok()? })),
            ["counted"] => Some(Self::Counted),
            ["remove"] => Some(Self::Remove),
            _ => None,
        }
    }
}

impl fmt::Display for QuotaRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = |limit: Option<u64>| limit.map_or_else(|| "none".to_owned(), |limit| limit.to_string());
        match *self {
            Self::Limit { blocks, files } => write!(f, "limit {} {}", word(blocks), word(files)),
            Self::Join(QuotaId { block, dir }) => write!(f, "join {block} {dir}"),
            Self::Charge(QuotaId { block, dir }) => write!(f, "charge {block} {dir}"),
            Self::Counted => f.write_str("counted"),
            Self::Remove => f.write_str("remove"),
        }
    }
}

/// The value of [`SPACE`]: two numbers of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// The space that deleting the file now would free.
    pub exclusive: u64,
    /// The space that the file shares with other versions.
    pub shared: u64,
}

impl Space {
    /// Parses the value. Returns `None` unless it consists of two numbers.
    pub fn parse(text: &str) -> Option<Self> {
        let (exclusive, shared) = text.split_once(' ')?;
        Some(Self { exclusive: exclusive.parse().ok()?, shared: shared.parse().ok()? })
    }
}

impl fmt::Display for Space {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.exclusive, self.shared)
    }
}

/// The fragmentation of a file, or of a part of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fragmentation {
    /// Ranges of data that are contiguous both in the file and on the volume.
    pub extents: u64,
    /// Data, without holes and unwritten blocks.
    pub data_bytes: u64,
    /// The LUN requests that reading all the data in aligned requests of 1 MiB takes.
    pub read_requests: u64,
    /// Those of them that `luna defrag` would save.
    pub avoidable_requests: u64,
    /// The data that it would copy.
    pub fragmented_bytes: u64,
    /// The part of it that a snapshot or a template shares. Copying it takes that much more space, and it counts as changed afterwards.
    pub shared_bytes: u64,
    /// The extents of data in the tree, which take memory in the cache.
    pub stored_extents: u64,
}

impl Fragmentation {
    /// Whether the tree has far more extents than the layout of the data needs.
    pub fn has_oversized_tree(&self) -> bool {
        self.stored_extents > 2 * self.extents + 1000
    }
}

impl std::ops::AddAssign for Fragmentation {
    fn add_assign(&mut self, other: Self) {
        self.extents += other.extents;
        self.data_bytes += other.data_bytes;
        self.read_requests += other.read_requests;
        self.avoidable_requests += other.avoidable_requests;
        self.fragmented_bytes += other.fragmented_bytes;
        self.shared_bytes += other.shared_bytes;
        self.stored_extents += other.stored_extents;
    }
}

/// The value of [`EXTENTS`]: `snapshot` or `file`, the next offset or `end`, and the numbers of a [`Fragmentation`] in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExtentReport {
    /// A snapshot cannot be defragmented.
    pub is_snapshot: bool,
    /// The offset for the next call; `None` at the end of the file.
    pub next: Option<u64>,
    /// The part of the file up to there.
    pub found: Fragmentation,
}

impl ExtentReport {
    /// Reads the value. Ignores further words, so that a later version can add some.
    pub fn parse(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        let is_snapshot = words.next()? == "snapshot";
        let next = Some(words.next()?).filter(|word| *word != "end").map(str::parse).transpose().ok()?;
        let mut number = || words.next()?.parse().ok();
        let found = Fragmentation {
            extents: number()?,
            data_bytes: number()?,
            read_requests: number()?,
            avoidable_requests: number()?,
            fragmented_bytes: number()?,
            shared_bytes: number()?,
            stored_extents: number().unwrap_or(0),
        };
        Some(Self { is_snapshot, next, found })
    }
}

impl fmt::Display for ExtentReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_snapshot { "snapshot" } else { "file" };
        let next = self.next.map_or_else(|| "end".to_owned(), |offset| offset.to_string());
        let Fragmentation { extents, data_bytes, read_requests, avoidable_requests, fragmented_bytes, shared_bytes, stored_extents } =
            self.found;
        write!(
            f,
            "{kind} {next} {extents} {data_bytes} {read_requests} {avoidable_requests} {fragmented_bytes} {shared_bytes} {stored_extents}"
        )
    }
}

/// The value of [`LIMIT`]: `iops=N mibs=N`, either of them, or none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limit {
    /// I/O operations per second; 0 means unlimited.
    pub iops: u64,
    /// MiB per second; 0 means unlimited.
    pub mibs: u64,
}

impl Limit {
    /// Parses the value. Ignores unknown keys, so that a later release can add some.
    pub fn parse(text: &[u8]) -> Self {
        let mut limit = Self::default();
        for (key, value) in std::str::from_utf8(text).unwrap_or("").split_whitespace().filter_map(|word| word.split_once('=')) {
            match (key, value.parse()) {
                ("iops", Ok(n)) => limit.iops = n,
                ("mibs", Ok(n)) => limit.mibs = n,
                _ => {}
            }
        }
        limit
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let set = [("iops", self.iops), ("mibs", self.mibs)].into_iter().filter(|(_, n)| *n > 0);
        f.write_str(&set.map(|(key, n)| format!("{key}={n}")).collect::<Vec<_>>().join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn make_requests_keep_their_text() {
        for (text, action) in [
            ("snapshot 1:f", MakeAction::Snapshot("1:f")),
            ("announce 1:f 7", MakeAction::GroupSnapshot { token: "1:f", group: 7, count: None }),
            ("snapshot 1:f 7 2", MakeAction::GroupSnapshot { token: "1:f", group: 7, count: Some(2) }),
            ("clone 1:f", MakeAction::Clone("1:f")),
            ("rollback 1:f", MakeAction::Rollback("1:f")),
            ("check-rollback 1:f", MakeAction::CheckRollback("1:f")),
            ("split 9", MakeAction::Split(9)),
            ("split end a1", MakeAction::EndSplit("a1")),
        ] {
            for (text, defers_sync) in [(text.to_owned(), false), (format!("{text} later"), true)] {
                let request = MakeRequest { action, defers_sync };
                assert_eq!(request.to_string(), text);
                assert_eq!(MakeRequest::parse(text.as_bytes()), Some(request));
            }
        }
        for text in ["", "later", "clone", "snapshot 1:f 7", "announce 1:f x", "split end"] {
            assert_eq!(MakeRequest::parse(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn quota_requests_keep_their_text() {
        for (text, request) in [
            ("limit 5 none", QuotaRequest::Limit { blocks: Some(5), files: None }),
            ("join 9 4", QuotaRequest::Join(QuotaId { block: 9, dir: 4 })),
            ("charge 9 4", QuotaRequest::Charge(QuotaId { block: 9, dir: 4 })),
            ("join 0 0", QuotaRequest::Join(QuotaId::default())),
            ("counted", QuotaRequest::Counted),
            ("remove", QuotaRequest::Remove),
        ] {
            assert_eq!(request.to_string(), text);
            assert_eq!(QuotaRequest::parse(text.as_bytes()), Some(request));
        }
        for text in ["", "join 9", "limit -1 none", &format!("limit none {}", MAX_AMOUNT / 2)] {
            assert_eq!(QuotaRequest::parse(text.as_bytes()), None, "{text}");
        }
    }
}
