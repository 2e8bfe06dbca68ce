//! The table of all checks: permanent code, severity, one line of text, and how it is repaired.
//!
//! `explanations.rs` has a paragraph for each code: what is wrong, what the repair does and what is lost. Tests keep this table, those
//! paragraphs, the injected damage (`corrupt`) and the repairs consistent.
//!
//! Invariant: the meaning of a code never changes. A code that is no longer checked stays in the table.

/// Severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// For information: nothing is wrong.
    Note,
    /// No file is in danger; space may be wasted.
    Minor,
    /// The volume is inconsistent; files are lost or may be lost.
    Error,
}

impl Severity {
    /// The word in the output of `luna fsck`.
    pub fn word(self) -> &'static str {
        match self {
            Self::Note => "note",
            Self::Minor => "minor",
            Self::Error => "error",
        }
    }
}

/// Whether and when a finding is repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repair {
    /// In this step, without loss and without a choice: `fsck -p` does it.
    Safe(Step),
    /// In this step, with a loss or a choice: only `fsck -y` does it.
    Ask(Step),
    /// Never, for this reason.
    Nothing(&'static str),
}

impl Repair {
    /// Whether `fsck -p` may do it.
    pub fn is_safe(self) -> bool {
        matches!(self, Self::Safe(_))
    }
}

/// The steps of a repair, in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// Superblock copies (`repair/mark.rs`).
    Copies,
    /// Heartbeats, Paxos registers, membership records (`repair/slots.rs`).
    Slots,
    /// Journals: replayed, or recreated (`repair/journals.rs`).
    Journals,
    /// Directories, and inodes with names (`repair/names.rs`, `records.rs`, `inodes.rs`).
    Walk,
    /// Inodes without names (`repair/lost.rs`).
    Lost,
    /// Link counts of files (`repair/names.rs`).
    Links,
    /// Extents (`repair/extents.rs`).
    Files,
    /// Headers and bitmaps of groups (`repair/space.rs`).
    Groups,
    /// Quota usage (`repair/quotas.rs`).
    Quotas,
}

macro_rules! codes {
    ($($name:ident $severity:ident $line:literal : $repair:expr;)*) => {
        /// Permanent code of a kind of finding.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Code {
            $(#[doc = $line] $name,)*
        }

        impl Code {
            /// All codes in alphabetical order.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// The code as text, for example `B01`.
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)* }
            }

            /// Severity of this code.
            pub fn severity(self) -> Severity {
                match self { $(Self::$name => Severity::$severity,)* }
            }

            /// What is wrong, without a location or values.
            pub fn line(self) -> &'static str {
                match self { $(Self::$name => $line,)* }
            }

            /// How findings of this code are repaired.
            pub fn repair(self) -> Repair {
                match self { $(Self::$name => $repair,)* }
            }
        }
    };
}

use Repair::{Ask, Nothing, Safe};
use Step::*;

// code, severity, line: repair
codes! {
    B01 Error "checksum of a metadata block does not match": Ask(Walk);
    B02 Error "expected metadata block is missing": Ask(Walk);
    B03 Error "metadata block has the wrong type": Ask(Walk);
    B04 Error "metadata block belongs to another volume": Ask(Walk);
    B05 Error "metadata block is at the wrong address": Ask(Walk);
    B06 Error "metadata block has the wrong owner": Ask(Walk);
    B07 Error "metadata block has a newer format": Nothing("nothing is wrong: use the version of luna that wrote the block");
    B08 Error "field of a metadata block out of bounds": Nothing("fsck reports the field with a code of its own");
    B09 Error "block cannot be read": Nothing("copy the failing LUN to a working one, and repair the copy");
    C01 Minor "heartbeat block damaged": Safe(Slots);
    C02 Error "Paxos register damaged": Ask(Slots);
    C03 Error "membership record damaged": Ask(Slots);
    C04 Error "membership record chain is broken": Ask(Slots);
    C05 Note "mailbox block damaged": Nothing("mail is sent again");
    C06 Note "a host is a member of the volume": Nothing("the next mount or repair recovers it");
    C07 Note "a host is evicted and its journal is not replayed yet": Nothing("the next mount or repair replays it");
    C08 Error "membership names a slot that the volume does not have": Ask(Slots);
    C09 Error "Paxos register is ahead of the log": Ask(Slots);
    D01 Error "directory record malformed": Ask(Walk);
    D02 Error "directory entry has the wrong hash": Ask(Walk);
    D03 Error "directory records out of order or duplicated": Ask(Walk);
    D04 Error "directory record outside of its leaf's bounds": Ask(Walk);
    D05 Error "directory tree node malformed": Ask(Walk);
    D06 Error "directory tree keys out of order": Ask(Walk);
    D07 Error "directory entry points to no inode": Ask(Walk);
    D08 Error "directory entry has the wrong inode generation": Ask(Walk);
    D09 Error "directory entry has the wrong file type": Safe(Walk);
    D10 Error "directory has the wrong parent": Ask(Walk);
    D11 Error "directory entry count is wrong": Safe(Walk);
    D12 Error "directory has a second name or is part of a loop": Ask(Walk);
    E01 Error "extents overlap or are out of order": Ask(Files);
    E02 Error "extent lies outside of the groups": Ask(Files);
    E03 Error "extent length is invalid": Ask(Files);
    E04 Error "extent has unknown flags": Ask(Files);
    E05 Error "extent lies outside of its leaf's bounds": Ask(Files);
    E06 Error "extent tree node malformed": Ask(Files);
    E07 Error "extent tree keys out of order": Ask(Files);
    F01 Error "operation failed on inconsistent metadata": Nothing("not a finding of fsck: repair what fsck finds for the same inode");
    G01 Error "group header contradicts the superblock": Ask(Groups);
    G02 Error "group's free block count is wrong": Safe(Groups);
    G03 Error "group's free metadata block count is wrong": Safe(Groups);
    G04 Error "first segment of a group is not metadata": Ask(Groups);
    G05 Error "group's own blocks are not marked in use": Safe(Groups);
    G06 Error "bits beyond the end of a group are clear": Safe(Groups);
    G07 Error "blocks in use in a free segment": Ask(Groups);
    G08 Minor "data segment without blocks in use": Safe(Groups);
    G09 Error "segment type unknown": Ask(Groups);
    I01 Error "inode fields are inconsistent": Ask(Walk);
    I02 Error "file type unknown": Ask(Walk);
    I03 Error "unknown inode flags": Ask(Walk);
    I04 Error "size does not match the content": Ask(Walk);
    I05 Error "inode's block count is wrong": Safe(Files);
    I06 Error "directory entry points to a freed inode": Ask(Walk);
    I07 Error "extended attributes malformed": Ask(Walk);
    I08 Error "duplicate extended attribute": Ask(Walk);
    I09 Error "invalid ACL": Ask(Walk);
    J01 Error "journal record damaged before the end": Ask(Journals);
    J02 Error "journal image is not a block of this volume": Ask(Journals);
    J03 Error "journal header damaged": Ask(Journals);
    J04 Error "journal of a free slot is dirty": Safe(Journals);
    J05 Note "journal is dirty; checked as it will be after replay": Safe(Journals);
    J06 Error "journal does not admit the next incarnation of its slot": Ask(Journals);
    L01 Error "directory link count is wrong": Safe(Walk);
    L02 Error "file link count is wrong": Safe(Links);
    P01 Error "inode with a name is marked as orphan or has no links": Ask(Walk);
    P02 Error "listed orphan is not marked as one": Ask(Walk);
    P03 Error "orphan is listed in the wrong slot": Safe(Walk);
    P04 Error "listed orphan has links": Ask(Walk);
    P05 Error "orphan is listed twice or has a name": Ask(Walk);
    P06 Error "orphan is listed under a wrong name": Safe(Walk);
    P07 Error "orphaned directory is not empty": Ask(Walk);
    Q01 Minor "quota usage is wrong": Safe(Quotas);
    Q02 Minor "file is charged to a quota that does not exist": Safe(Quotas);
    Q03 Minor "file's shared block count is wrong": Safe(Quotas);
    Q04 Error "quota of a directory malformed": Ask(Walk);
    S01 Error "superblock copy damaged": Safe(Copies);
    S02 Minor "superblock copies differ": Safe(Copies);
    S03 Error "superblock copies at both ends are lost": Ask(Copies);
    S04 Error "start of a LUN was overwritten or wiped": Ask(Copies);
    U01 Error "block owned twice": Ask(Files);
    U02 Error "block in use is marked free": Safe(Groups);
    U03 Minor "data blocks belong to no file": Safe(Groups);
    U04 Minor "metadata block has no owner": Safe(Groups);
    U05 Error "metadata outside of metadata segments": Ask(Groups);
    U06 Error "data outside of data segments": Ask(Files);
    U07 Error "inode without a name": Ask(Lost);
    U08 Note "unowned blocks not checked because metadata is unreadable": Nothing("it disappears when the unreadable metadata is repaired");
    V01 Error "snapshots and clones of an image are inconsistent": Ask(Files);
    V02 Error "shared block is marked free": Safe(Groups);
    V03 Error "deadlist malformed": Ask(Files);
    V04 Error "snapshot or clone does not account for the blocks of its origin": Ask(Files);
}

impl std::fmt::Display for Code {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn codes_are_unique_and_well_formed() {
        let all: BTreeSet<&str> = Code::ALL.iter().map(|c| c.as_str()).collect();
        assert_eq!(all.len(), Code::ALL.len());
        assert!(all.iter().all(|c| c.len() == 3 && c.as_bytes()[0].is_ascii_uppercase() && c[1..].parse::<u8>().is_ok()));
    }

    #[test]
    fn codes_without_a_repair_have_a_reason() {
        for code in Code::ALL {
            if let Repair::Nothing(why) = code.repair() {
                assert!(why.len() > 10, "{code}: the reason is missing");
            }
        }
    }
}
