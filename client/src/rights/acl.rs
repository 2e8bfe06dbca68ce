//! A POSIX access ACL as a value that can be narrowed. A file without an ACL has the minimal one that its mode stands for.

use luna_format::acl::{self as stored, ACL_GROUP, ACL_GROUP_OBJ, ACL_MASK, ACL_OTHER, ACL_USER, ACL_USER_OBJ, Entry};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Write;

const ACL_UNDEFINED_ID: u32 = u32::MAX;

pub(super) const READ: u32 = 0o4;
const WRITE: u32 = 0o2;
pub(super) const SEARCH: u32 = 0o1;
const ALL: u32 = 0o7;
const LETTERS: [(u32, char); 3] = [(READ, 'r'), (WRITE, 'w'), (SEARCH, 'x')];

/// It is stored in the short text form of acl(5), with numeric IDs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(super) struct Acl {
    pub owner: u32,
    pub users: BTreeMap<u32, u32>,
    pub group: u32,
    pub groups: BTreeMap<u32, u32>,
    /// Only a minimal ACL has none.
    pub mask: Option<u32>,
    pub other: u32,
}

impl Acl {
    pub(super) fn of_mode(mode: u32) -> Self {
        Self::default().with_mode(mode)
    }

    /// The ACL after chmod(2) with this mode.
    pub(super) fn with_mode(mut self, mode: u32) -> Self {
        self.owner = mode >> 6 & ALL;
        *self.mask.as_mut().unwrap_or(&mut self.group) = mode >> 3 & ALL;
        self.other = mode & ALL;
        self
    }

    /// The permission bits of a file that has this ACL.
    pub(super) fn mode(&self) -> u32 {
        self.owner << 6 | self.mask.unwrap_or(self.group) << 3 | self.other
    }

    /// What an entry for a user or a group really grants.
    pub(super) fn masked(&self, permissions: u32) -> u32 {
        permissions & self.mask.unwrap_or(ALL)
    }

    /// What all of these named entries grant.
    pub(super) fn least_of(&self, entries: &BTreeMap<u32, u32>) -> u32 {
        entries.values().fold(ALL, |least, permissions| least & self.masked(*permissions))
    }

    /// The widest mode that admits nobody whom this ACL rejects. Without their entries, the named users count as group or other.
    pub(super) fn plain_mode(&self) -> u32 {
        let of_users = self.least_of(&self.users);
        self.owner << 6 | (self.masked(self.group) & of_users) << 3 | self.other & of_users & self.least_of(&self.groups)
    }

    /// Gives one user exactly these permissions, and changes those of nobody else.
    pub(super) fn grant(&mut self, uid: u32, permissions: u32) {
        let mask = self.mask.unwrap_or(self.group);
        for entry in self.users.values_mut().chain(self.groups.values_mut()).chain([&mut self.group]) {
            *entry &= mask;
        }
        self.users.insert(uid, permissions);
        self.mask = Some(mask | permissions);
    }

    fn entries(&self) -> Vec<(u16, u32, u32)> {
        let mut entries = vec![(ACL_USER_OBJ, ACL_UNDEFINED_ID, self.owner)];
        entries.extend(self.users.iter().map(|(uid, permissions)| (ACL_USER, *uid, *permissions)));
        entries.push((ACL_GROUP_OBJ, ACL_UNDEFINED_ID, self.group));
        entries.extend(self.groups.iter().map(|(gid, permissions)| (ACL_GROUP, *gid, *permissions)));
        entries.extend(self.mask.map(|mask| (ACL_MASK, ACL_UNDEFINED_ID, mask)));
        entries.push((ACL_OTHER, ACL_UNDEFINED_ID, self.other));
        entries
    }

    fn from_entries(entries: impl Iterator<Item = Option<(u16, u32, u32)>>) -> Option<Self> {
        let mut acl = Self::default();
        for entry in entries {
            match entry.filter(|(_, _, permissions)| *permissions <= ALL)? {
                (ACL_USER_OBJ, _, permissions) => acl.owner = permissions,
                (ACL_USER, uid, permissions) => _ = acl.users.insert(uid, permissions),
                (ACL_GROUP_OBJ, _, permissions) => acl.group = permissions,
                (ACL_GROUP, gid, permissions) => _ = acl.groups.insert(gid, permissions),
                (ACL_MASK, _, permissions) => acl.mask = Some(permissions),
                (ACL_OTHER, _, permissions) => acl.other = permissions,
                _ => return None,
            }
        }
        let has_named_entries = !acl.users.is_empty() || !acl.groups.is_empty();
        (acl.mask.is_some() || !has_named_entries).then_some(acl)
    }

    /// Parses the value of `system.posix_acl_access`.
    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        Self::from_entries(stored::Acl::decode(value)?.entries().iter().map(|entry| Some((entry.tag, entry.id, entry.permissions.into()))))
    }

    /// The value of `system.posix_acl_access`.
    pub(super) fn encode(&self) -> Vec<u8> {
        let entry = |(tag, id, permissions): (u16, u32, u32)| Entry { tag, id, permissions: permissions as u16 };
        stored::encode(&Vec::from_iter(self.entries().into_iter().map(entry)))
    }
}

impl From<Acl> for String {
    fn from(acl: Acl) -> Self {
        let mut text = Self::new();
        for (tag, id, permissions) in acl.entries() {
            let _ = match tag {
                ACL_USER_OBJ => write!(text, "u::"),
                ACL_USER => write!(text, ",u:{id}:"),
                ACL_GROUP_OBJ => write!(text, ",g::"),
                ACL_GROUP => write!(text, ",g:{id}:"),
                ACL_MASK => write!(text, ",m::"),
                _ => write!(text, ",o::"),
            };
            text.extend(LETTERS.map(|(bit, letter)| if permissions & bit == 0 { '-' } else { letter }));
        }
        text
    }
}

fn parse_entry(text: &str) -> Option<(u16, u32, u32)> {
    let (kind, rest) = text.split_once(':')?;
    let (id, letters) = rest.split_once(':')?;
    let permissions = LETTERS.iter().filter(|(_, letter)| letters.contains(*letter)).map(|(bit, _)| bit).sum();
    let (tag, id) = match (kind, id) {
        ("u", "") => (ACL_USER_OBJ, ACL_UNDEFINED_ID),
        ("u", uid) => (ACL_USER, uid.parse().ok()?),
        ("g", "") => (ACL_GROUP_OBJ, ACL_UNDEFINED_ID),
        ("g", gid) => (ACL_GROUP, gid.parse().ok()?),
        ("m", "") => (ACL_MASK, ACL_UNDEFINED_ID),
        ("o", "") => (ACL_OTHER, ACL_UNDEFINED_ID),
        _ => return None,
    };
    Some((tag, id, permissions))
}

impl TryFrom<String> for Acl {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::from_entries(text.split(',').map(parse_entry)).ok_or("invalid ACL")
    }
}
