//! POSIX access control lists, as they are stored in the extended attributes [`ACCESS`] and [`DEFAULT`].
//!
//! The encoding is the one that Linux uses for these attributes: a version, then entries of tag, permissions and ID, all little-endian.
//!
//! Invariant: an access ACL agrees with the permission bits of its inode. The owner and other entries equal their bits, and the mask entry
//! equals the group bits. The kernel consults both, so a difference would grant what `ls` or `getfacl` does not show.

/// The attribute with the ACL that controls access to a file.
pub const ACCESS: &[u8] = b"system.posix_acl_access";
/// The attribute with the ACL that new files in a directory inherit.
pub const DEFAULT: &[u8] = b"system.posix_acl_default";
/// The most entries in one ACL. A directory must be able to hold two such ACLs in its attribute block, or it could get no subdirectories.
pub const MAX_ENTRIES: usize = 200;

const VERSION: u32 = 2;
const ENTRY_BYTES: usize = 8;
/// The tag of the owner's entry.
pub const ACL_USER_OBJ: u16 = 0x01;
/// The tag of a named user.
pub const ACL_USER: u16 = 0x02;
/// The tag of the owning group.
pub const ACL_GROUP_OBJ: u16 = 0x04;
/// The tag of a named group.
pub const ACL_GROUP: u16 = 0x08;
/// The tag of the limit for named users and all groups.
pub const ACL_MASK: u16 = 0x10;
/// The tag of everybody else.
pub const ACL_OTHER: u16 = 0x20;

/// One entry of an ACL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Whom it concerns, such as [`ACL_USER`].
    pub tag: u16,
    /// Read, write and execute, as in a mode.
    pub permissions: u16,
    /// The named user or group.
    pub id: u32,
}

/// The value of an attribute with these entries.
pub fn encode(entries: &[Entry]) -> Vec<u8> {
    let mut value = VERSION.to_le_bytes().to_vec();
    for entry in entries {
        value.extend(entry.tag.to_le_bytes());
        value.extend(entry.permissions.to_le_bytes());
        value.extend(entry.id.to_le_bytes());
    }
    value
}

/// A valid ACL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acl(Vec<Entry>);

/// Whether an extended attribute with this name holds an ACL.
pub fn is_acl_name(name: &[u8]) -> bool {
    name == ACCESS || name == DEFAULT
}

impl Acl {
    /// Parses the value of an attribute. Returns `None` unless it is an ACL that the kernel would accept.
    pub fn decode(value: &[u8]) -> Option<Self> {
        let (chunks, rest) = value.strip_prefix(&VERSION.to_le_bytes())?.as_chunks::<ENTRY_BYTES>();
        let entry = |b: &[u8; ENTRY_BYTES]| Entry {
            tag: u16::from_le_bytes([b[0], b[1]]),
            permissions: u16::from_le_bytes([b[2], b[3]]),
            id: u32::from_le_bytes([b[4], b[5], b[6], b[7]]),
        };
        let acl = Self(chunks.iter().map(entry).collect());
        (rest.is_empty() && acl.is_valid()).then_some(acl)
    }

    fn is_valid(&self) -> bool {
        let is_known = |e: &Entry| e.tag.is_power_of_two() && e.tag <= ACL_OTHER && e.permissions <= 0o7;
        let has_named = self.count(ACL_USER) + self.count(ACL_GROUP) > 0;
        self.0.iter().all(is_known)
            && self.0.is_sorted_by_key(|e| e.tag)
            && [ACL_USER_OBJ, ACL_GROUP_OBJ, ACL_OTHER].into_iter().all(|tag| self.count(tag) == 1)
            && (usize::from(has_named)..=1).contains(&self.count(ACL_MASK))
    }

    fn count(&self, tag: u16) -> usize {
        self.0.iter().filter(|e| e.tag == tag).count()
    }

    /// The value of the attribute.
    pub fn encode(&self) -> Vec<u8> {
        encode(&self.0)
    }

    /// The entries, in the order of their tags.
    pub fn entries(&self) -> &[Entry] {
        &self.0
    }

    /// Whether the ACL has more than [`MAX_ENTRIES`] entries.
    pub fn is_too_long(&self) -> bool {
        self.0.len() > MAX_ENTRIES
    }

    /// Whether the permission bits say everything that the ACL says. Such an access ACL is not stored.
    pub fn is_minimal(&self) -> bool {
        self.count(ACL_MASK) == 0
    }

    /// The position in the mode of the three bits that mirror entries with this tag.
    fn shift_in_mode(tag: u16, is_minimal: bool) -> Option<u32> {
        match tag {
            ACL_USER_OBJ => Some(6),
            ACL_GROUP_OBJ if is_minimal => Some(3),
            ACL_MASK => Some(3),
            ACL_OTHER => Some(0),
            _ => None,
        }
    }

    /// The nine permission bits of an inode that has this access ACL.
    pub fn permission_bits(&self) -> u32 {
        let is_minimal = self.is_minimal();
        self.0.iter().filter_map(|e| Some(u32::from(e.permissions) << Self::shift_in_mode(e.tag, is_minimal)?)).sum()
    }

    /// The ACL after chmod(2) with this mode.
    #[must_use]
    pub fn with_mode(mut self, mode: u32) -> Self {
        let is_minimal = self.is_minimal();
        for entry in &mut self.0 {
            if let Some(shift) = Self::shift_in_mode(entry.tag, is_minimal) {
                entry.permissions = (mode >> shift & 0o7) as u16;
            }
        }
        self
    }

    /// The permissions that a user who does not own the file has in any case, whatever groups that user is in besides the primary one.
    /// `owning_gid` is the group of the file.
    pub fn assured_permissions(&self, uid: u32, primary_gid: u32, owning_gid: u32) -> u32 {
        let mask = self.permission_bits() >> 3 & 0o7;
        let effective = |e: &Entry| u32::from(e.permissions) & mask;
        let is_primary = |e: &&Entry| e.tag == ACL_GROUP_OBJ && owning_gid == primary_gid || e.tag == ACL_GROUP && e.id == primary_gid;
        let named = self.0.iter().find(|e| e.tag == ACL_USER && e.id == uid);
        match named.or_else(|| self.0.iter().find(is_primary)) {
            Some(entry) => effective(entry),
            None => {
                let groups = self.0.iter().filter(|e| matches!(e.tag, ACL_GROUP_OBJ | ACL_GROUP));
                groups.fold(self.permission_bits() & 0o7, |assured, entry| assured & effective(entry))
            }
        }
    }

    /// An ACL for an inode with this mode in which the group bits, which are a mask, admit nobody.
    pub fn without_group_access(mode: u32) -> Self {
        let closed = |tag: u16| Entry { tag, permissions: 0, id: u32::MAX };
        Self([ACL_USER_OBJ, ACL_GROUP_OBJ, ACL_MASK, ACL_OTHER].map(closed).to_vec()).with_mode(mode)
    }

    /// An ACL that gives one more user these permissions, beside those of `mode`.
    pub fn with_named_user(mode: u32, uid: u32, permissions: u16) -> Self {
        let unnamed = |tag: u16| Entry { tag, permissions: (mode >> 3 & 0o7) as u16, id: u32::MAX };
        let named = Entry { tag: ACL_USER, permissions, id: uid };
        Self(vec![unnamed(ACL_USER_OBJ), named, unnamed(ACL_GROUP_OBJ), unnamed(ACL_MASK), unnamed(ACL_OTHER)]).with_mode(mode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chmod_changes_the_mask_and_leaves_the_named_and_group_entries() {
        let acl = Acl::with_named_user(0o660, 7, 0o6);
        assert_eq!(acl.assured_permissions(7, 1, 2), 0o6);
        let closed = acl.clone().with_mode(0o4740);
        assert_eq!(closed.permission_bits(), 0o740);
        assert_eq!(closed.assured_permissions(7, 1, 2), 0o4);
        assert_eq!(closed.assured_permissions(8, 2, 2), 0o4);
        assert_eq!(closed.assured_permissions(8, 1, 2), 0);
        assert_eq!(closed.with_mode(0o660), acl);
    }

    #[test]
    fn only_complete_and_ordered_lists_are_decoded() {
        let acl = Acl::with_named_user(0o640, 7, 0o6);
        let value = acl.encode();
        assert_eq!(Acl::decode(&value).as_ref(), Some(&acl));
        assert!((0..value.len()).all(|len| Acl::decode(&value[..len]).is_none()));
        let changed = |change: fn(&mut Vec<Entry>)| {
            let mut entries = acl.0.clone();
            change(&mut entries);
            Acl::decode(&Acl(entries).encode())
        };
        assert!(changed(|entries| entries.swap(1, 2)).is_none());
        assert!(changed(|entries| entries.retain(|e| e.tag != ACL_MASK)).is_none());
        assert!(changed(|entries| entries[1].permissions = 8).is_none());
        assert!(changed(|entries| entries[1].tag = 3).is_none());
        assert!(changed(|entries| entries.retain(|e| e.tag != ACL_USER)).is_some_and(|acl| !acl.is_minimal()));
    }

    #[test]
    fn a_directory_has_room_for_two_of_the_longest_lists() {
        let record = crate::xattr::record_bytes(DEFAULT.len(), size_of_val(&VERSION) + MAX_ENTRIES * ENTRY_BYTES);
        assert!(2 * record < crate::xattr::RECORDS_BYTES);
    }
}
