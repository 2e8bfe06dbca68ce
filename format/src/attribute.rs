//! The extended attributes that mean something to Luna: their names, and the texts that both `luna` and the daemon read or write.
//!
//! A command that users may run on their own files reaches the daemon through such an attribute, so that the kernel checks their rights. Only
//! [`SHARED`], [`LIMIT`] and [`IMPORT_SOURCE`] are stored with the file ([`crate::xattr`]).
//!
//! Invariant: names and texts do not change, because a command and a daemon can be of different releases.

use std::fmt;

/// Where `luna import` has taken an image from, as text.
pub const IMPORT_SOURCE: &str = "user.luna.import.source";

/// Reading this extended attribute returns a token: the caller may read the file. It ends when owner, group or read permissions of the file
/// change, and works only for the same user.
pub const TOKEN: &str = "user.luna.token";

/// Reading it on any file or directory returns the UUID of the volume, as 32 hexadecimal digits.
pub const VOLUME: &str = "user.luna.volume";

/// Writing `snapshot TOKEN`, `clone TOKEN` or `rollback TOKEN` to this extended attribute gives the content of the file with this token to
/// this file. So the kernel checks the rights of the caller for both files.
///
/// With `later` at its end, a snapshot or clone is durable after the next fsync(2) of its directory.
///
/// `split BLOCK` copies a part of what the file borrows, from this block on. When nothing is left, `split end PROOF`
/// separates it from other versions.
///
/// For snapshots of several disks at one moment, `announce TOKEN GROUP` is written to all new files but one, and `snapshot TOKEN GROUP COUNT`
/// to the last one. This makes all COUNT snapshots, or none. GROUP is a random number.
pub const MAKE: &str = "user.luna.make";

/// With `TOKEN:BLOCK` behind it: the changes since the version with this token, from this block on. Each line has an offset, a length and
/// `data` or `zero`. The last line has the block from which the next call continues, or `end`.
pub const DIFF: &str = "user.luna.diff:";

/// With a block number behind it: the next block from this one on that the file borrows from other versions, or `end`. With 0 behind it, and
/// if there is none: `end PROOF`.
pub const INHERITED: &str = "user.luna.lent:";

/// Reading it returns a [`Space`].
pub const SPACE: &str = "user.luna.space";

/// With a byte offset behind it, at first 0: an [`ExtentReport`] about the file from there on.
pub const EXTENTS: &str = "user.luna.extents:";

/// Reading this extended attribute returns the quota for which a file counts: `id dir blocks files used-blocks used-files is-counting`, with `none`
/// instead of a limit that does not exist. Writing it does one of these:
/// - `limit BLOCKS FILES`: the directory gets a quota, or new limits.
/// - `join ID DIR`: the file counts for this quota, that of directory DIR; `0 0`: for none. EEXIST: it is a directory with a quota of its own. ESTALE,
///   ENODATA: DIR does not have this quota any more.
/// - `counted`: all files below the directory count for its quota now.
/// - `remove`: the directory has no quota of its own any more. EBUSY: other files still count for it.
///
/// The kernel lets only root use it.
pub const QUOTA: &str = "trusted.luna.quota";

/// The administrator sets this attribute on a disk that several virtual machines share.
pub const SHARED: &str = "user.luna.shared";

/// The [`Limit`] of a disk. Only root can read or change attributes with such a name.
pub const LIMIT: &str = "trusted.luna.limit";

/// The value of [`SPACE`]: two numbers of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// What is free after the file was deleted now.
    pub exclusive: u64,
    /// The space that it uses together with others.
    pub shared: u64,
}

impl Space {
    /// Reads the value. `None`: it is not two numbers.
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

/// How a file, or a part of it, lies on the volume.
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
}

impl std::ops::AddAssign for Fragmentation {
    fn add_assign(&mut self, other: Self) {
        self.extents += other.extents;
        self.data_bytes += other.data_bytes;
        self.read_requests += other.read_requests;
        self.avoidable_requests += other.avoidable_requests;
        self.fragmented_bytes += other.fragmented_bytes;
        self.shared_bytes += other.shared_bytes;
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
        };
        Some(Self { is_snapshot, next, found })
    }
}

impl fmt::Display for ExtentReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_snapshot { "snapshot" } else { "file" };
        let next = self.next.map_or_else(|| "end".to_owned(), |offset| offset.to_string());
        let Fragmentation { extents, data_bytes, read_requests, avoidable_requests, fragmented_bytes, shared_bytes } = self.found;
        write!(f, "{kind} {next} {extents} {data_bytes} {read_requests} {avoidable_requests} {fragmented_bytes} {shared_bytes}")
    }
}

/// The value of [`LIMIT`]: `iops=N mibs=N`, either of them, or none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limit {
    /// Requests per second; 0: no limit.
    pub iops: u64,
    /// MiB per second; 0: no limit.
    pub mibs: u64,
}

impl Limit {
    /// Reads the value. Ignores what it does not know, so that a later version can add something.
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
