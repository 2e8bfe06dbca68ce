//! What each code means, and what its repair does. `luna help CODE` and `docs/reference/fsck-codes.md` show these texts.

use super::codes::Code;

/// The paragraphs of a code. Names stand in backticks.
#[derive(Clone, Copy, Debug)]
pub struct Explanation {
    /// What is wrong, and why that matters. Empty if the line of the code says it all.
    pub meaning: &'static str,
    /// What the repair does. It loses only what follows "Lost:".
    pub repair: &'static str,
}

macro_rules! explanations {
    ($($code:ident: $meaning:literal => $repair:literal;)*) => {
        impl Code {
            /// The text that `luna help` prints for this code.
            pub fn explanation(self) -> Explanation {
                match self { $(Self::$code => Explanation { meaning: $meaning, repair: $repair },)* }
            }
        }
    };
}

// code: meaning => repair
explanations! {
    B01: "Every metadata block carries a CRC-32 of its 4,096 bytes. A mismatch means corruption or a torn write. Journal replay repairs \
         blocks torn by a crash, so after replay the cause is corruption, or a device that acknowledged a write it did not complete."
        => "whatever is plausible is salvaged, since the block's type, volume, address and owner are correct. An inode keeps what its \
            directory entry says about it. Directory records are kept if their hash matches, and extents if they lie within the groups \
            and overlap no other file. Bitmaps, group headers and journal headers are rebuilt. Lost: anything implausible. A file with a \
            damaged inode or extent tree is kept, but compare it with a backup.";
    B02: "The block does not begin with the magic number `LUNA`, so it was overwritten or never written. A guest cannot cause this \
         through Luna, because metadata segments never hold data. Look for other software that writes to the LUN."
        => "the directory entry or tree pointer is removed, and groups are rebuilt. The root and the orphan lists are recreated empty. If \
            a group header was overwritten, each file with data in that group is listed, because its data may have been overwritten too. \
            Lost: the file, if the block was its inode; otherwise the range below an extent node (it reads as zeroes), the extended \
            attributes, or the names in a directory node (the files move to `lost+found`).";
    B03: "The block is valid and belongs to this volume, but is not of the expected type. The pointer is stale or wrong, or the block was \
         allocated twice (U01 then names the second owner)."
        => "as for B02.";
    B04: "The LUN held another volume earlier, or the array mixed up two LUNs."
        => "as for B02.";
    B05: "The array misdirected a write, or blocks were copied."
        => "as for B02. The block at the correct address remains missing or stale.";
    B06: "The block belongs to a different inode, group or slot than the one that points to it. Either both claim it, or the pointer is \
         stale."
        => "as for B02. The other owner keeps the block.";
    B07: "The block is intact. Use the newer release that wrote it."
        => "none. While such a block exists, nothing else is repaired either.";
    B08: "A field is invalid although the checksum matches. The cause is a bug, or memory corruption before the checksum was computed. \
         Keep the output of `luna dump` for a bug report."
        => "none; `fsck` reports the field under a more specific code.";
    B09: "The LUN returned a read error. The check continues without the block. A bad sector in a structure that holds nothing unique is \
         reported as damage of that structure instead (S01, C01 to C03, C05, or J03 in a free slot), and the repair rewrites it."
        => "none. While such a block exists, nothing else is repaired either. First copy the LUN to a healthy one; unreadable blocks \
            become zeroes there (B02).";
    C01: "The slot's last heartbeat is unknown. The next host in the slot overwrites it."
        => "the block is cleared.";
    C02: "A slot's Disk Paxos register has lost the value that it had accepted, and that record may already have been chosen. Do not \
         repair it by hand while any host is up."
        => "the register is cleared. Lost: a decision that no host has acted on, because hosts act only once the record is on the LUN.";
    C03: "An older membership record is unreadable, which leaves a gap in the history. The members are still known, because the newest \
         record holds the complete state. A half-written record after the newest one is normal after a crash, and is not reported."
        => "the record is cleared. Lost: part of the membership history, which nothing needs.";
    C04: "A record does not contain the hash of its predecessor. Either an old copy of the LUN was partly restored, or two hosts decided \
         differently, which must never happen."
        => "the older of the two records is cleared, and the newest record applies. Lost: part of the history.";
    C05: "A block in a slot's mailbox is torn, which a crash can cause. Its messages are resent."
        => "none is needed.";
    C06: "This is normal while the host is up. If all hosts have crashed, the next mount recovers it."
        => "none of its own. Any other repair first fences the host.";
    C07: "The next mount, or a running member, completes the recovery."
        => "none of its own, as for C06.";
    C08: ""
        => "the newest record is rewritten without that slot.";
    C09: "A slot's register is more than one record ahead of the membership log, so records have disappeared. An old copy of the log was \
         restored, or its newest blocks are damaged."
        => "the register is cleared. Lost: a decision that no host has acted on; the records were already lost.";
    D01: "A record in a leaf or inode body has an invalid length, or a name that is empty, `.` or `..`, or contains `/` or NUL. The \
         entries after it are invisible."
        => "the directory is rebuilt from all readable records. Those after the malformed one are kept if their hash matches. Lost: the \
            malformed names (the files move to `lost+found`).";
    D02: "The name appears in listings, but lookups miss it."
        => "the directory is rebuilt with correct hashes.";
    D03: "Records must be sorted by hash and name, and unique. Lookups miss records that are out of order, and a duplicate can never be \
         removed."
        => "the directory is rebuilt in order. Of two records with the same name, the first is kept. Lost: the second.";
    D04: "Lookups of the record's hash go to another leaf and miss it."
        => "the directory is rebuilt.";
    D05: "A node has the wrong level, an invalid count, no entries, or pointers outside the groups. Everything below it is invisible."
        => "the directory is rebuilt with whatever is readable in the node. Lost: any unreadable names below it.";
    D06: ""
        => "the directory is rebuilt.";
    D07: ""
        => "the entry is removed. Lost: the name.";
    D08: "The inode was freed and its block reused, but the entry still exists. Opening it returns ESTALE."
        => "the entry is removed. If the inode has no other name, it moves to `lost+found`. Lost: the name.";
    D09: ""
        => "the entry gets the inode's type.";
    D10: "The `parent` field is used for `..`, and to prevent renaming a directory into itself."
        => "the field is corrected.";
    D11: "The entry count in a directory's inode, or the record count of a leaf or body, does not match the content. A directory whose \
         count is too high cannot be removed."
        => "the count is corrected.";
    D12: "A directory must have exactly one name, or it could contain itself. The check follows only the first name, so it does not loop. \
         A directory that is unreachable from the root is reported as U07."
        => "the first name found in a breadth-first walk from the root is kept. Lost: the other names.";
    E01: "A file's extents must be sorted and disjoint. An overlap maps one range of the file to two locations."
        => "the extent tree is rebuilt. Where two extents overlap, the first in the tree wins. Lost: the other extent's blocks.";
    E02: ""
        => "the extent is removed. Lost: that range of the file, which then reads as zeroes.";
    E03: "An extent has no blocks or more than 2^31-1, or starts beyond the maximum file size."
        => "as for E02.";
    E04: "An extent has a flag other than 1 (unwritten), or a higher birth generation than its file."
        => "the unknown flags are cleared. Lost: their meaning.";
    E05: "Reads of the affected blocks go to another leaf and find a hole."
        => "the extent tree is rebuilt.";
    E06: "A node has the wrong level, an invalid count, no entries, or pointers outside the groups; or an inode with the layout `Extents` \
         has no extents."
        => "the extent tree is rebuilt with whatever is readable in the node. Lost: anything unreadable below the node, which then reads \
            as zeroes.";
    E07: ""
        => "the extent tree is rebuilt.";
    F01: "A mounted volume, not `fsck`, reports this code when an operation finds an inconsistent inode, directory or tree. The operation \
         returns EIO and changes nothing. Run `luna fsck -n` and look for a finding on the same inode."
        => "none; repair the finding that `fsck` reports for that inode.";
    G01: "The index, length or number of bitmap blocks in a group header does not match the superblock, or an unknown flag is set."
        => "the header is rebuilt from the blocks in use. After an interrupted `luna grow`, this also extends the last group.";
    G02: "`free` in the group header does not match the bitmap, or what the check counted. `statfs` is wrong, and the allocator may give \
         up early or search in vain."
        => "the counter is corrected.";
    G03: "`free_meta` does not match the number of clear bits in metadata segments."
        => "the counter is corrected.";
    G04: ""
        => "the type is corrected.";
    G05: "The allocator could hand out the group's header and bitmap blocks."
        => "the bits are set.";
    G06: "In a short group, these bits must be set so that nonexistent blocks are never allocated."
        => "the bits are set.";
    G07: "The next allocation in it will fail."
        => "the segment's type is set to match its content, and bits without an owner are cleared.";
    G08: "The segment should have become free when its last block was freed. The only effect is that it cannot be used for metadata."
        => "the segment is freed.";
    G09: "The segment has type 3, which means that it is not mapped to a LUN. This is valid only in volumes with several LUNs. The \
         segment is not used."
        => "the segment's type is set to match its content; an empty segment stays metadata.";
    I01: "The inode's layout, counts, depth or mode contradict each other, so its body cannot be read and its blocks are not found."
        => "the body is read in whichever form is plausible: a tree whose first node belongs to this inode, extents within the groups, or \
            inline data. Lost: the content, if none is.";
    I02: "The type bits of `mode` are not a stat(2) file type, or the root is not a directory."
        => "the type is taken from the directory entry, or else from the layout. Permissions are kept.";
    I03: "This includes flags that the file type cannot have, such as an immutable symbolic link."
        => "the unknown flags are cleared. Lost: their meaning.";
    I04: "The size must be the total record length for a directory, the target length for a symbolic link, and 0 for a special file. \
         Inline data must not exceed the size. Blocks preallocated beyond the end of a file are allowed."
        => "the size is set to match the content. Lost: anything after a NUL in a symbolic link.";
    I05: "`blocks` counts data blocks, tree nodes and the attribute block. `du` shows this value, and truncation fails if it is too low."
        => "the counter is corrected.";
    I06: "The inode has been cleared, and its content is gone or belongs to other files."
        => "the entry is removed. Lost: the name; the content was lost when the inode was freed.";
    I07: "The attribute block has an invalid length or record, or lies outside the groups."
        => "the records before the malformed one are kept. Lost: the remaining attributes, or all of them if the block is unreachable. If \
            an ACL was among them, check the permissions of the file, because its group now has those of the mask.";
    I08: ""
        => "the first occurrence is kept. Lost: the second.";
    I09: "An ACL is malformed or disagrees with the permission bits of its inode, or a file that is not a directory has a default ACL."
        => "an ACL that disagrees is adapted to the permission bits, as by `chmod`. A malformed access ACL is replaced by one that gives \
            the group no access, and an invalid default ACL is removed. Lost: the entries of a malformed ACL.";
    J01: "A damaged record is followed by valid ones, so this is not the torn tail that a crash leaves. Replay refuses the journal \
         because acknowledged changes would be lost, and that host's locks stay blocked."
        => "the journal is replayed up to the damage. Only `-y` does this, and its output names the dropped records. Lost: whatever the \
            host had acknowledged after that point.";
    J02: "A valid record contains a block image that is not valid for its address in this volume, or whose address is outside the groups. \
         The whole journal is ignored."
        => "an image outside the groups is dropped, and a journal with an invalid image is recreated. Lost: the image, or whatever the \
            host had acknowledged but not written back.";
    J03: "A torn write cannot cause this, because all fields lie within 512 bytes."
        => "the journal is recreated empty. Lost: if a host was mounted in that slot, whatever it had acknowledged but not written back.";
    J04: "A slot becomes free only after its journal has been closed or replayed, so the journal should be clean. The check applies it \
         anyway."
        => "the journal is replayed.";
    J05: "The journal's host is up, or did not unmount cleanly. The check uses the newest journaled image of each block, if its version \
         is higher than that of the home block."
        => "the journal is replayed before anything else is examined.";
    J06: "A clean journal records the lowest incarnation that may open it. The slot's next incarnation is lower, so no host could mount \
         in this slot. Membership records have been lost (see C03 and C09), or the whole log was overwritten."
        => "a new record continues the log. Its epoch and incarnations are the current time in seconds, so they are higher than any that \
            was lost. Lost: if no record was left, the event history and the settings of `luna tune`. The feature level is taken from \
            the superblock copy in a group header, or else is 4.";
    L01: "A directory must have two links plus one for each subdirectory. Orphan directories have two."
        => "the count is corrected.";
    L02: "A file must have one link for each name. With too many it is never freed, and with too few it is freed while it still has a \
         name. Too few links are not reported if any directory was unreadable."
        => "the count is corrected.";
    P01: "Luna may free the inode at any time."
        => "the mark is removed and the links are recounted, so the file is kept.";
    P02: "The next mount would remove the entry and leave the inode without a name."
        => "an inode with links moves to `lost+found`, because it may never have been deleted. One without links is marked as an orphan.";
    P03: "The inode names another slot's orphan directory, so Luna would not find the entry when it frees the inode."
        => "the inode's slot is corrected.";
    P04: ""
        => "the link count is set to 0, because the mark and the list agree that the file was deleted. Lost: that file.";
    P05: "The inode would be freed once too often."
        => "the entry in the orphan list is removed.";
    P06: "An orphan must be listed under its inode number in 16 hexadecimal digits, after `retained-` if it is a retained image. \
         Otherwise Luna cannot find the entry when it frees the inode."
        => "the entry is renamed.";
    P07: ""
        => "a directory that still has entries moves to `lost+found`. An empty one has its count corrected.";
    Q01: "`df` and `luna quota` show wrong values, and the limit is enforced too early or too late."
        => "the counts are corrected.";
    Q02: "The file's new blocks cannot be accounted for."
        => "the file is no longer charged to any quota. If it is below a directory with a quota, run `luna quota DIR` again with the \
            limits.";
    Q03: "A file is charged only for the blocks that it owns, not for those it inherits from snapshots or clones."
        => "the count is corrected.";
    Q04: "The blocks that hold a directory's limits are missing, belong to another directory, or contain invalid values."
        => "the quota is removed. Lost: the limits; set them again with `luna quota`.";
    S01: "One of the three copies (in the first block, after the mailboxes, and in the last block) is unreadable. Any one copy is enough \
         to mount."
        => "the copy is rewritten from the newest valid one.";
    S02: "An update was interrupted. The valid copy with the highest version is used."
        => "all copies are rewritten from the newest one.";
    S03: "None of the three copies is readable, but the LUN still has group headers of the volume. This is what an installer or `dd` \
         leaves."
        => "the superblock is restored from the copy in a group header. Lost: nothing, except that the label reverts to the previous one \
            if that copy is out of date. If the volume has no such copy, its layout is worked out from the surviving blocks, and all \
            directories are rebuilt with a new hash key (D02), which keeps their names. Lost: the label and, if the root directory and \
            the journals are gone too, the number of slots, which becomes the possible number closest to 16.";
    S04: "`wipefs` has erased the LUN's signature, another format has taken its place, or a volume on several LUNs has lost a label or \
         its map."
        => "the first block and the label are rewritten, and what the other program wrote to the cluster area is erased. A lost map is \
            restored from its backup on another LUN. Lost: the other program's data. The map cannot be restored if no LUN has a current \
            backup: if it was overwritten during a move, or if the backup has not been written yet. Then nothing is written, and no file \
            can be recovered.";
    U01: "For metadata, the block header identifies the true owner (B06). For data, the owner cannot be determined, and both files show \
         the same bytes."
        => "metadata keeps its block, and the file gets a hole. Of two files, the one reached first keeps the blocks and the other gets a \
            copy; both are marked as damaged. A file with a bad checksum is handled last, and gets a hole. Once files claim more than four times the volume's \
            capacity, further extents are dropped unexamined: no valid volume does this, and the time needed would grow with the volume \
            size times the number of extents.";
    U02: "The block can be reallocated and overwritten. Do not write to the volume until it is repaired."
        => "the bits are set.";
    U03: "This only wastes space. With an earlier release, a crash could leak one block while a small file's inline data was moved out of \
         its inode."
        => "the bits are cleared. Lost: nothing, unless metadata was destroyed too. The blocks may then be the data of files that have \
            lost their inodes.";
    U04: ""
        => "as for U03.";
    U05: "A guest could have written the block, and journal replay could overwrite data with metadata."
        => "the segment becomes a metadata segment.";
    U06: "Freeing the data will fail."
        => "a segment that holds only data becomes a data segment. Data that is mixed with metadata is moved elsewhere.";
    U07: "A valid inode is in use, but is in no directory or orphan list. The files in a lost directory are reported individually."
        => "the inode is linked as `lost+found/#NUMBER`; a directory keeps its content. A deleted file that is missing from the orphan \
            lists is freed, unless it is a retained image. Lost: the name.";
    U08: "Blocks without a known owner are only counted, because they may belong to objects below the unreadable metadata."
        => "none of its own. The finding disappears once the unreadable metadata is repaired.";
    V01: "Each inode records the snapshot that it was created from, and each snapshot counts its children. These disagree, or the \
         snapshot is missing. Deleting a snapshot could then free blocks that are still in use."
        => "the children are recounted. A missing snapshot with several children is restored as `lost+found/#NUMBER`, from the blocks \
            that they still share. Lost: the snapshot's name, and the ranges that all its children have overwritten.";
    V02: "The block could be allocated to another file."
        => "the bitmap is rebuilt from the blocks in use.";
    V03: "Inherited blocks that a version no longer maps may leak."
        => "the extent trees and deadlists of all versions of the image are rebuilt from what they map, with their birth generations. No \
            data is moved.";
    V04: "The blocks that a version inherits and those on its deadlist must add up to the blocks of its origin. Otherwise, deleting the \
         origin would free blocks too early or never."
        => "as for V03. Holes in a damaged snapshot are filled with the blocks that later versions still inherit from it.";
}

#[cfg(test)]
mod tests {
    use super::super::codes::Repair;
    use super::*;

    #[test]
    fn each_text_agrees_with_the_repair_of_its_code() {
        for code in Code::ALL {
            let text = code.explanation().repair;
            assert_eq!(text.starts_with("none"), matches!(code.repair(), Repair::Nothing(_)), "{code}: {text}");
            assert!(!code.repair().is_safe() || !text.contains("Lost: the"), "{code} is safe, but its text names a loss");
        }
    }
}
