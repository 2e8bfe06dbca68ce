//! Finds Luna mounts in the kernel's mount table.
//!
//! Invariant: no function here accesses a path on a mount, because a mount that hangs would block the command. The table comes from
//! `/proc/self/mountinfo`, and paths are compared as text.

pub use crate::escape::unescape;
use crate::fstab::{self, FstabEntry};
use anyhow::{Context, Result, bail};
use luna_sys::procfs::{self, MountLine};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{FsOpenFlags, MountFlags, fsopen};
use std::{
    ffi::OsString,
    fs::File,
    os::{fd::AsRawFd, unix::ffi::OsStringExt},
    path::{Component, Path, PathBuf},
};

/// Where fusectl is usually mounted.
const CONNECTIONS: &str = "/sys/fs/fuse/connections";

/// Longest chain of symbolic links to a mount point.
const MAX_LINKS: usize = 8;

/// One entry of the mount table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mount {
    /// The kernel's number of this mount, which is unique in all namespaces.
    pub id: u64,
    /// The number of the mount that this one is attached to.
    pub parent_id: u64,
    /// The directory or file of the file system that is mounted here. Only a bind mount has another one than `/`.
    pub root: PathBuf,
    /// The flags of this mount point, such as `rw,nosuid`.
    pub options: String,
    /// This mount point or the whole file system is read-only.
    pub is_read_only: bool,
    /// Another user than root has mounted this FUSE file system.
    pub is_unprivileged: bool,
    /// The peer group to which mounts and unmounts below this one propagate.
    pub peer_group: Option<u64>,
    /// The other peer groups from which they propagate here.
    pub masters: Vec<u64>,
    /// The mount point.
    pub dir: PathBuf,
    /// `major:minor`.
    pub device: String,
    /// The file system type, such as `fuse.luna` or `ext4`.
    pub kind: String,
    /// The device that mount(8) shows.
    pub source: String,
}

impl Mount {
    /// Whether this is a Luna mount. A standalone mount counts too.
    pub fn is_luna(&self) -> bool {
        self.kind == "fuse.luna" || self.is_standalone()
    }

    /// Whether this is a standalone mount. It has the UUID and the label of a volume, but is usually a snapshot of it.
    pub fn is_standalone(&self) -> bool {
        self.kind == luna_control::names::STANDALONE_FS_TYPE
    }

    /// Whether this mount shows the whole file system.
    pub fn is_whole(&self) -> bool {
        self.root == Path::new("/")
    }

    /// Whether the mount point has a flag such as `nosuid`.
    pub fn has_option(&self, option: &str) -> bool {
        self.options.split(',').any(|own| own == option)
    }

    /// A path on this mount, relative to the root of the file system.
    pub fn path_from_root(&self, path: &Path) -> PathBuf {
        let below = path.trim_prefix(&self.dir);
        self.root.components().skip(1).chain(below.components()).collect()
    }

    /// Opens a file of the kernel about the FUSE connection of this mount, such as `abort`.
    pub fn control_file(&self, name: &str, access: OFlags) -> Result<File> {
        let path = format!("{}/{name}", self.device.split_once(':').context("a device without ':'")?.1);
        let flags = access | OFlags::CLOEXEC;
        let mode = Mode::empty();
        let open_in_usual_place = || rustix::fs::open(format!("{CONNECTIONS}/{path}"), flags, mode);
        if let Ok(file) = open_in_usual_place() {
            return Ok(file.into());
        }
        // fusectl is not mounted here: open a detached instance of it
        let context = match fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC) {
            // Before Linux 5.2, it needs a mount point.
            Err(Errno::NOSYS) => {
                if at(Path::new(CONNECTIONS))?.is_none() {
                    rustix::mount::mount("fusectl", CONNECTIONS, "fusectl", MountFlags::empty(), None)?;
                }
                return Ok(open_in_usual_place()?.into());
            }
            context => context?,
        };
        rustix::mount::fsconfig_create(&context)?;
        let root = rustix::mount::fsmount(&context, rustix::mount::FsMountFlags::FSMOUNT_CLOEXEC, rustix::mount::MountAttrFlags::empty())?;
        Ok(rustix::fs::openat(&root, path, flags, mode)?.into())
    }
}

/// All mounts that this process sees. A later one hides an earlier one on the same directory.
pub fn table() -> Result<Vec<Mount>> {
    Ok(parse(&std::fs::read("/proc/self/mountinfo").context("cannot read /proc/self/mountinfo")?))
}

/// The [`Mount::id`] of the mount on which this file is open. Unlike the device number, it tells a bind mount from its origin.
pub fn id_of(file: &impl AsRawFd) -> Result<u64> {
    let path = format!("/proc/self/fdinfo/{}", file.as_raw_fd());
    let info = std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    procfs::number(&info, "mnt_id").with_context(|| format!("{path} names no mount"))
}

/// The mounts that another process sees; none if it has exited.
pub fn table_of(pid: u32) -> Vec<Mount> {
    parse(&std::fs::read(format!("/proc/{pid}/mountinfo")).unwrap_or_default())
}

/// The topmost mount on the mount point `dir`.
pub fn at(dir: &Path) -> Result<Option<Mount>> {
    let mut want = absolute(dir)?;
    let mut table = table()?;
    for _ in 0..MAX_LINKS {
        // no match for this text: resolve symbolic links in the parent path only, because `dir` itself may be a mount that hangs
        let resolved = match (want.parent(), want.file_name()) {
            (Some(parent), Some(name)) => parent.canonicalize().unwrap_or_else(|_| parent.into()).join(name),
            _ => want.clone(),
        };
        let found = [want, resolved.clone()].iter().find_map(|dir| table.iter().rposition(|m| m.dir == *dir));
        if let Some(found) = found {
            return Ok(Some(table.swap_remove(found)));
        }
        // it is no mount point, so it can be read
        let Ok(target) = resolved.read_link() else { return Ok(None) };
        want = absolute(&resolved.parent().unwrap_or(Path::new("/")).join(target))?;
    }
    Ok(None)
}

/// The Luna mount on `dir`. The error lists the Luna mounts of this host.
pub fn luna_at(dir: &Path) -> Result<Mount> {
    if let Some(mount) = at(dir)?.filter(Mount::is_luna) {
        return Ok(mount);
    }
    if !absent_at(dir)?.is_empty() {
        bail!("{} is not a Luna mount now, although /etc/fstab mounts it at boot; see 'luna status'", dir.display());
    }
    let known: Vec<String> = all_luna()?.iter().map(|m| m.dir.display().to_string()).collect();
    let existing = if known.is_empty() { "there are none on this host".into() } else { format!("on this host: {}", known.join(", ")) };
    bail!("{} is not a Luna mount; {existing}", dir.display())
}

/// The Luna mount on `dir`; without `dir`, the only one of this host. Standalone mounts count only if there is no other, so that a restore
/// does not break scripts.
pub fn chosen(dir: Option<&Path>) -> Result<Mount> {
    let Some(dir) = dir else {
        let mut all = all_members()?;
        if all.is_empty() {
            all = all_luna()?;
        }
        let names: Vec<String> = all.iter().map(|m| m.dir.display().to_string()).collect();
        return match (all.pop(), names.len()) {
            (Some(mount), 1) => Ok(mount),
            (None, _) if !absent()?.is_empty() => {
                bail!("there is no Luna mount on this host, although /etc/fstab has one; see 'luna status'")
            }
            (None, _) => bail!("there is no Luna mount on this host; mount a volume with 'luna mount LUN DIR'"),
            _ => bail!("there are several Luna mounts on this host; specify one of them: {}", names.join(", ")),
        };
    };
    luna_at(dir)
}

/// The lines of fstab that mount a volume at boot, and whose volume is not mounted now. No VM depends on a standalone mount.
pub fn absent() -> Result<Vec<FstabEntry>> {
    let mut absent: Vec<FstabEntry> = Vec::new();
    for entry in fstab::read().unwrap_or_default().into_iter().filter(|entry| entry.mounts_at_boot() && !entry.has_option("standalone")) {
        let is_repeated = absent.iter().any(|other| other.dir == entry.dir);
        if entry.dir.is_absolute() && !is_repeated && !at(&entry.dir)?.is_some_and(|mount| mount.is_luna()) {
            absent.push(entry);
        }
    }
    Ok(absent)
}

/// The line among the [`absent`] ones that has this mount point, if any.
pub fn absent_at(dir: &Path) -> Result<Vec<FstabEntry>> {
    let dir = absolute(dir)?;
    Ok(absent()?.into_iter().filter(|entry| entry.dir == dir).collect())
}

/// The main mount of each Luna file system of this host. Bind mounts do not count, unless nothing else is left.
pub fn all_luna() -> Result<Vec<Mount>> {
    Ok(main_mounts(&table()?))
}

/// For each device number, the oldest mount that no other one covers, preferably of the whole file system.
fn main_mounts(table: &[Mount]) -> Vec<Mount> {
    let is_covered = |mount: &Mount| table.iter().any(|other| other.parent_id == mount.id && other.dir == mount.dir);
    let rank = |mount: &Mount| (is_covered(mount), !mount.is_whole());
    let mut chosen: Vec<Mount> = Vec::new();
    for mount in table.iter().filter(|mount| mount.is_luna()) {
        match chosen.iter_mut().find(|known| known.device == mount.device) {
            Some(known) if rank(mount) < rank(known) => known.clone_from(mount),
            Some(_) => {}
            None => chosen.push(mount.clone()),
        }
    }
    chosen
}

/// The main mount of the Luna file system with this device number, unless only a part of it is mounted here.
pub fn whole(device: &str) -> Result<Option<Mount>> {
    Ok(all_luna()?.into_iter().find(|mount| mount.device == device && mount.is_whole()))
}

/// All Luna mounts of this host except the standalone ones.
pub fn all_members() -> Result<Vec<Mount>> {
    Ok(all_luna()?.into_iter().filter(|mount| !mount.is_standalone()).collect())
}

/// The Luna mount that contains a path.
pub fn above(path: &Path) -> Result<Option<Mount>> {
    let path = absolute(path)?;
    Ok(table()?.into_iter().filter(|m| m.is_luna() && path.starts_with(&m.dir)).max_by_key(|m| m.dir.as_os_str().len()))
}

/// The Luna mount that a path leads to, also by symbolic links. Reads no link on a Luna mount, because that may hang.
pub fn holding(path: &Path) -> Result<Option<Mount>> {
    let mut path = absolute(path)?;
    for _ in 0..MAX_LINKS {
        if let Some(mount) = above(&path)? {
            return Ok(Some(mount));
        }
        let mut at = PathBuf::new();
        let link = path.components().find_map(|part| {
            at.push(part);
            at.read_link().ok()
        });
        let Some(target) = link else { return Ok(None) };
        let rest = path.strip_prefix(&at)?;
        path = absolute(&at.parent().unwrap_or(&at).join(target).join(rest))?;
    }
    Ok(None)
}

/// `dir` as an absolute path without `.` and `..`. Does not access the file system.
pub fn absolute(dir: &Path) -> Result<PathBuf> {
    let start = std::path::absolute(dir).with_context(|| format!("invalid path '{}'", dir.display()))?;
    let mut out = PathBuf::from("/");
    for part in start.components() {
        match part {
            Component::ParentDir => drop(out.pop()),
            Component::Normal(name) => out.push(name),
            _ => {}
        }
    }
    Ok(out)
}

/// Reads a mount table in the format of `/proc/PID/mountinfo`.
pub fn parse(table: &[u8]) -> Vec<Mount> {
    let text = |field: &[u8]| String::from_utf8_lossy_owned(unescape(field));
    let path = |field: &[u8]| PathBuf::from(OsString::from_vec(unescape(field)));
    let decode = |line: MountLine<'_>| {
        let group = |name: &str| line.optional_fields.iter().find_map(|tag| tag.strip_prefix(name)?.parse().ok());
        Mount {
            id: line.id,
            parent_id: line.parent_id,
            root: path(line.root),
            options: text(line.options),
            is_read_only: line.options.starts_with(b"ro") || line.super_options.starts_with(b"ro"),
            is_unprivileged: line
                .super_options
                .split(|byte| *byte == b',')
                .filter_map(|option| option.strip_prefix(b"user_id="))
                .any(|id| id != b"0"),
            peer_group: group("shared:"),
            masters: ["master:", "propagate_from:"].into_iter().filter_map(group).collect(),
            dir: path(line.mount_point),
            device: line.device.to_owned(),
            kind: text(line.kind),
            source: text(line.source),
        }
    };
    procfs::mount_lines(table).map(decode).collect()
}

/// Parses a device number in the form `MAJOR:MINOR`.
pub fn parse_number(text: &str) -> Option<luna_sys::mapper::Number> {
    let (major, minor) = text.trim().split_once(':')?;
    major.parse().ok().zip(minor.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mount_table_is_parsed() {
        let table = b"36 35 98:0 /m1 /mnt\\0402 rw,noatime shared:1 master:2 - fuse.luna luna rw\n\
                      37 35 98:0 / /a rw - ext4 /dev/vda rw\n";
        let all = parse(table);
        assert_eq!([&all[0].device, &all[0].kind, &all[0].source], ["98:0", "fuse.luna", "luna"]);
        assert_eq!(all[0].path_from_root(Path::new("/mnt 2/a")), Path::new("m1/a"));
        assert!(all[0].is_luna() && !all[1].is_luna());
        assert_eq!(all[1].dir, Path::new("/a"));
    }

    #[test]
    fn absolute_paths_have_no_dots() {
        assert_eq!(absolute(Path::new("/a/./b/../c/")).expect("a path"), Path::new("/a/c"));
        assert_eq!(absolute(Path::new("/..")).expect("a path"), Path::new("/"));
    }
}
