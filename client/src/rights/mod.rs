//! Who may use what Luna creates from a user's file.
//!
//! A new file begins with [`PRIVATE_MODE`], which also masks a default ACL of its directory. A download, an import and an export stay so.
//! Any other copy is opened up by [`Rights::give_to`], and by nothing else.
//!
//! Invariant: no copy is open to more users than its source. The directories above a file protect it too, so each of them that is closed
//! to somebody counts as a *gate*. A copy that lies outside a gate admits only those who could certainly pass it.

mod acl;
#[cfg(test)]
mod tests;
mod users;

use crate::escape::escaped;
use crate::progress;
use crate::snapshots::attribute::path_of;
use crate::snapshots::names::dir_of;
use acl::{Acl, READ, SEARCH};
use luna_format::acl::ACCESS;
use rustix::fs::XattrFlags;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
pub use users::{qemu_user, user_id};

/// The mode with which every copy and every temporary file is created.
pub const PRIVATE_MODE: u32 = 0o600;

/// The same for a directory.
pub const PRIVATE_DIRECTORY_MODE: u32 = 0o700;

/// The only special bit that a copy keeps. Set-user-ID and set-group-ID must not come from a share or from another site.
const STICKY: u32 = 0o1000;

/// `XATTR_SIZE_MAX` of Linux.
const MAX_ACL_BYTES: usize = 64 << 10;

/// Who could use a file. Backups and recovery points store this.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    uid: u32,
    gid: u32,
    /// It is safe without the ACL, because releases before 0.8.0 apply it alone.
    mode: u32,
    /// Those releases have not recorded it. The group bits of their `mode` may be the mask of an ACL that shut the group out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    acl: Option<Acl>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    gates: Vec<Self>,
}

fn read_acl(path: &Path) -> io::Result<Option<Acl>> {
    let mut value = vec![0; MAX_ACL_BYTES];
    match rustix::fs::getxattr(path, ACCESS, &mut value[..]) {
        Ok(length) => Acl::decode(&value[..length]).map(Some).ok_or_else(|| io::Error::other("its ACL is invalid")),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Removes the ACL that a new file has inherited from its directory. A later chmod(2) would bring its entries into effect.
pub fn remove_acl(path: &Path) -> io::Result<()> {
    match rustix::fs::lremovexattr(path, ACCESS) {
        Ok(()) | Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The gates among a directory and those above it.
pub fn gates_of(directory: &Path) -> io::Result<Vec<Rights>> {
    let mut gates = directory.canonicalize()?.ancestors().map(Rights::of_entry).collect::<io::Result<Vec<_>>>()?;
    gates.retain(|gate| !gate.admits_everybody(SEARCH));
    Ok(gates)
}

/// The gates of a source, whose path is canonical. Directories that cannot be examined may be closed to everybody.
pub(crate) fn gates_above(source: &Path) -> Vec<Rights> {
    gates_of(dir_of(source)).unwrap_or_else(|_| vec![Rights::of_caller(PRIVATE_DIRECTORY_MODE)])
}

impl Rights {
    fn new(uid: u32, gid: u32, special_bits: u32, acl: Acl) -> Self {
        Self { uid, gid, mode: special_bits & STICKY | acl.plain_mode(), acl: Some(acl), gates: Vec::new() }
    }

    /// Those of a file of root without an ACL.
    pub fn of_root(mode: u32) -> Self {
        Self::new(0, 0, mode, Acl::of_mode(mode))
    }

    /// Those of a file of this process without an ACL.
    pub fn of_caller(mode: u32) -> Self {
        Self::new(rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw(), mode, Acl::of_mode(mode))
    }

    /// Those of a file of which an earlier release has recorded only the mode.
    pub fn of_bare_mode(mode: u32) -> Self {
        Self { uid: 0, gid: 0, mode, acl: None, gates: Vec::new() }
    }

    /// Those of a file or a directory by itself, whatever lies above it.
    pub fn of_entry(path: &Path) -> io::Result<Self> {
        let metadata = path.metadata()?;
        let acl = read_acl(path)?.unwrap_or_else(|| Acl::of_mode(metadata.mode()));
        Ok(Self::new(metadata.uid(), metadata.gid(), metadata.mode(), acl))
    }

    /// Those of a file, with its gates.
    pub fn of(path: &Path) -> io::Result<Self> {
        Ok(Self::of_entry(path)?.behind(gates_of(dir_of(&path.canonicalize()?))?))
    }

    /// Those of the source of a new snapshot or clone. The daemon has given `copy` the entries of the source's ACL, and to read them from
    /// the source would take its lock from a running VM once more.
    pub(crate) fn of_version(uid: u32, gid: u32, mode: u32, copy: &File) -> io::Result<Self> {
        Ok(Self::new(uid, gid, 0, read_acl(&path_of(copy))?.unwrap_or_default().with_mode(mode)))
    }

    /// Adds directories that were above the file.
    #[must_use]
    pub fn behind(mut self, directories: impl IntoIterator<Item = Self>) -> Self {
        for directory in directories {
            if !directory.admits_everybody(SEARCH) && !self.gates.contains(&directory) {
                self.gates.push(directory);
            }
        }
        self
    }

    /// The owner.
    pub fn uid(&self) -> u32 {
        self.uid
    }

    /// The owning group.
    pub fn gid(&self) -> u32 {
        self.gid
    }

    /// The permission bits that go with [`Self::acl_attribute`].
    pub fn mode(&self) -> u32 {
        self.acl().mode()
    }

    /// The permission bits for a program that knows neither the ACL nor the gates.
    pub fn plain_mode(&self) -> u32 {
        self.acl().plain_mode()
    }

    /// The value of `system.posix_acl_access`, unless the mode says it all.
    pub fn acl_attribute(&self) -> Option<Vec<u8>> {
        let acl = self.acl();
        acl.mask.map(|_| acl.encode())
    }

    /// Whether the ACL was recorded.
    pub fn is_complete(&self) -> bool {
        self.acl.is_some()
    }

    fn acl(&self) -> Acl {
        let without_doubtful_group = || Acl::of_mode(self.mode & (0o707 | self.mode << 3));
        self.acl.clone().unwrap_or_else(without_doubtful_group)
    }

    fn with_acl(self, acl: Acl) -> Self {
        Self { gates: self.gates, ..Self::new(self.uid, self.gid, self.mode, acl) }
    }

    /// Removes the permission bits that `mode` lacks.
    #[must_use]
    pub fn within_mode(self, mode: u32) -> Self {
        let acl = self.acl().with_mode(self.mode() & mode);
        self.with_acl(acl)
    }

    /// Lets one more user read the file, or with `is_directory`, list and enter it.
    #[must_use]
    pub fn with_reader(self, uid: u32, is_directory: bool) -> Self {
        let mut acl = self.acl();
        acl.grant(uid, if is_directory { READ | SEARCH } else { READ });
        self.with_acl(acl)
    }

    fn admits_everybody(&self, permission: u32) -> bool {
        let acl = self.acl();
        acl.other & acl.masked(acl.group) & acl.least_of(&acl.groups) & acl.least_of(&acl.users) & permission != 0
    }

    fn admits_group(&self, gid: u32, permission: u32) -> bool {
        let acl = self.acl();
        let owning = if gid == self.gid { acl.group } else { 0 };
        let granted = acl.masked(owning | acl.groups.get(&gid).unwrap_or(&0));
        granted & acl.least_of(&acl.users) & permission != 0 || self.admits_everybody(permission)
    }

    /// An owner can change the mode, and so counts as admitted.
    fn admits_user(&self, uid: u32, permission: u32) -> bool {
        if uid == 0 || uid == self.uid || self.admits_everybody(permission) {
            return true;
        }
        let acl = self.acl();
        if let Some(named) = acl.users.get(&uid) {
            return acl.masked(*named) & permission != 0;
        }
        let own_groups = users::groups_of(uid);
        let entries = acl.groups.iter().chain([(&self.gid, &acl.group)]).filter(|(gid, _)| own_groups.contains(gid));
        let granted = entries.map(|(_, permissions)| acl.masked(*permissions)).reduce(|one, other| one | other);
        granted.unwrap_or(if own_groups.is_empty() { 0 } else { acl.other }) & permission != 0
    }

    /// The ACL without the entries that may match somebody who lacks `permission` for `limit`. They stay as empty ones, because their
    /// users would otherwise fall into another class.
    fn acl_within(&self, limit: &Self, permission: u32) -> Acl {
        let mut acl = self.acl();
        for (uid, permissions) in &mut acl.users {
            if !limit.admits_user(*uid, permission) {
                *permissions = 0;
            }
        }
        for (gid, permissions) in acl.groups.iter_mut().chain([(&self.gid, &mut acl.group)]) {
            if !limit.admits_group(*gid, permission) {
                *permissions = 0;
            }
        }
        if !limit.admits_everybody(permission) {
            acl.other = 0;
        }
        acl
    }

    /// Whether everybody who passes this gate passes `other` too.
    fn implies(&self, other: &Self) -> bool {
        let is_same = (self.uid, self.gid, self.acl()) == (other.uid, other.gid, other.acl());
        is_same || other.admits_user(self.uid, SEARCH) && self.acl_within(other, SEARCH) == self.acl()
    }

    fn gates_missing_from<'a>(&'a self, present: &'a [Self]) -> impl Iterator<Item = &'a Self> {
        self.gates.iter().filter(|gate| !present.iter().any(|other| other.implies(gate)))
    }

    /// The rights of a copy that lies behind these gates.
    #[must_use]
    pub fn for_copy_behind(&self, present: &[Self]) -> Self {
        let mut copy = Self::new(self.uid, self.gid, self.mode, self.acl());
        for gate in self.gates_missing_from(present) {
            let uid = if gate.admits_user(copy.uid, SEARCH) { copy.uid } else { rustix::process::geteuid().as_raw() };
            copy = Self::new(uid, copy.gid, copy.mode, copy.acl_within(gate, SEARCH));
        }
        copy
    }

    /// The ACL for a copy that could not get the group. Members of the old group count as other then, and anybody may be in the new one.
    fn acl_for_other_group(&self) -> Acl {
        let mut acl = self.acl();
        acl.other &= acl.masked(acl.group);
        acl.group = acl.other & acl.least_of(&acl.groups);
        acl
    }

    /// Gives a new and still private file or directory these rights, as far as that opens it to nobody new. It must already be in its
    /// final directory.
    pub fn give_to(&self, copy: &File) -> io::Result<()> {
        let path = path_of(copy);
        let present = if self.gates.is_empty() { Vec::new() } else { gates_of(dir_of(&path.read_link()?)).unwrap_or_default() };
        let rights = self.for_copy_behind(&present);
        let own = copy.metadata()?;
        // Only root can give a file away. Others own what they create, and can choose among their own groups.
        let has_owners = (own.uid(), own.gid()) == (rights.uid, rights.gid) || chown(&path, Some(rights.uid), Some(rights.gid)).is_ok();
        let has_group = has_owners || own.gid() == rights.gid || chown(&path, None, Some(rights.gid)).is_ok();
        let acl = if has_group { rights.acl() } else { rights.acl_for_other_group() };
        write_acl(&path, &acl, rights.mode & STICKY)?;
        if !self.is_complete() && acl.mode() != self.mode & 0o777 {
            let real = path.read_link()?;
            // A file still has its temporary name.
            let subject = if own.is_dir() { escaped(&real) } else { format!("a file in {}", escaped(dir_of(&real))) };
            progress::warn(format!(
                "{subject} gets the mode {:o} instead of {:o}, because an earlier release has not recorded its ACL; if it had none, use chmod",
                acl.mode(),
                self.mode & 0o777
            ));
        }
        Ok(())
    }

    /// The rights of the existing `image`, without the users who could not read all `sources` of its new content. It keeps its owner.
    #[must_use]
    pub fn for_content_of(&self, sources: &[Self], image: &Path) -> Self {
        let mut rights = self.clone();
        for source in sources {
            let is_same = (source.gid, source.acl()) == (self.gid, self.acl());
            let gates = source.gates_missing_from(&self.gates).map(|gate| (gate, SEARCH));
            for (limit, permission) in gates.chain((!is_same).then_some((source, READ))) {
                let acl = rights.acl_within(limit, permission);
                rights = rights.with_acl(acl);
            }
        }
        if rights != *self {
            progress::notice(format!("{} is now closed to those who could not read its source; see getfacl", escaped(image)));
        }
        rights
    }

    /// Applies [`Self::for_content_of`] to an image that is about to get the content of the file with these rights.
    pub fn impose_on(&self, image: &Path) -> io::Result<()> {
        let before = Self::of(image)?;
        let after = before.for_content_of(std::slice::from_ref(self), image);
        if after == before { Ok(()) } else { write_acl(image, &after.acl(), 0) }
    }
}

/// Closes a file that has come from the path `former` to those who could not reach it there. A directory that is gone may have been closed
/// to everybody.
pub fn after_move(file: &Path, former: &Path) -> io::Result<()> {
    let own = Rights::of_entry(file)?;
    let Ok(gates) = gates_of(dir_of(former)) else { return own.behind([Rights::of_root(PRIVATE_DIRECTORY_MODE)]).impose_on(file) };
    let source = own.behind(gates);
    let uid = source.for_copy_behind(&Rights::of(file)?.gates).uid;
    if uid != source.uid {
        chown(file, Some(uid), None)?;
    }
    source.impose_on(file)
}

/// Never passes through a state that is wider than both the old and the new one.
fn write_acl(path: &Path, acl: &Acl, special_bits: u32) -> io::Result<()> {
    let present = read_acl(path)?;
    let needs_only_mode = present.as_ref().map_or(acl.mask.is_none(), |present| present.clone().with_mode(acl.mode()) == *acl);
    // A minimal ACL removes the attribute.
    let mode = match (!needs_only_mode).then(|| rustix::fs::setxattr(path, ACCESS, &acl.encode(), XattrFlags::empty())) {
        None | Some(Ok(())) => acl.mode(),
        Some(Err(Errno::OPNOTSUPP)) if present.is_none() => acl.plain_mode(),
        Some(Err(error)) => return Err(error.into()),
    };
    fs::set_permissions(path, Permissions::from_mode(special_bits | mode))
}
