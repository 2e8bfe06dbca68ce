//! `luna snapshot`, `luna clone`, `luna rollback` and `luna split`. The daemon does the work (`fs/src/mount/versions.rs`). The commands talk to
//! it through extended attributes, so the kernel checks the rights of the caller: to read the source, and to write the target.

mod new_file;

pub use new_file::is_locked_new_file;

use crate::away::require_lun_of;
use crate::cli::{CloneArgs, RollbackArgs, SnapshotArgs, SplitArgs};
use crate::size::human;
use anyhow::{Context, Result, bail, ensure};
use indicatif::ProgressBar;
use new_file::NewFile;
use rustix::{
    fs::{AtFlags, FileType, Mode, OFlags, Statx, StatxFlags, XattrFlags},
    io::Errno,
};
use std::{
    collections::BTreeSet,
    fs::File,
    os::fd::{AsRawFd, OwnedFd},
    path::{Path, PathBuf},
    time::Instant,
};

const TOKEN: &str = "user.luna.token";
const MAKE: &str = "user.luna.make";
const LENT: &str = "user.luna.lent:";
pub(super) const SPACE: &str = "user.luna.space";

/// Disks that can have their snapshots at the same moment, as the daemon allows.
const MOST_DISKS: usize = 32;

/// Runs `luna snapshot`.
pub fn snapshot(args: &SnapshotArgs) -> Result<()> {
    let name = args.name.clone().unwrap_or_else(now);
    ensure!(!name.is_empty() && !name.contains('/'), "invalid name '{name}' of a snapshot: it must not be empty, and have no '/'");
    let count = args.disks.len();
    ensure!(count <= MOST_DISKS, "{count} disks are too many for one moment: the limit is {MOST_DISKS}");
    let _lun = args.disks.first().map(|disk| require_lun_of(disk, Some(args.patience))).transpose()?;
    let result = make_snapshots(args, &name);
    new_file::remove_left(args.disks.iter().map(|disk| args.dir.as_deref().unwrap_or(dir_of(disk))));
    result
}

fn make_snapshots<'a>(args: &'a SnapshotArgs, name: &str) -> Result<()> {
    let (mut files, count) = (Vec::new(), args.disks.len());
    let open = |(n, disk): (usize, &'a PathBuf)| {
        Source::open(disk).map_err(|e| {
            // luna snapshot DISK --name before upgrade
            let is_word = n > 0 && args.name.is_some() && disk.components().count() == 1 && disk.symlink_metadata().is_err();
            let advice = format!("; a name with a space needs quotes: --name '{name} {}'", disk.display());
            anyhow::anyhow!("cannot make the snapshot {name}: {}{}", crate::one_line(&e), if is_word { &advice } else { "" })
        })
    };
    // all of them before the first file is made
    for source in args.disks.iter().enumerate().map(open).collect::<Result<Vec<_>>>()? {
        let disk = source.path;
        let mut file = disk.file_name().with_context(|| format!("{} is not a file", disk.display()))?.to_owned();
        file.push(format!("@{name}"));
        let target = args.dir.as_deref().or(disk.parent()).unwrap_or(Path::new(".")).join(file);
        files.push((NewFile::create("snapshot", &source, target)?, source));
    }
    let devices = files.iter().map(|(file, _)| file.device()).collect::<Result<BTreeSet<u64>>>()?;
    ensure!(devices.len() <= 1, "disks on several mounts cannot have snapshots at one moment; run the command for each mount");
    if let [(file, source)] = &files[..] {
        file.fill("snapshot", &source.token()?, "", &args.disks)?;
    } else if let Some(((last, source), others)) = files.split_last() {
        let group = fastrand::u64(..);
        others.iter().try_for_each(|(file, source)| file.fill("announce", &source.token()?, &format!(" {group}"), &args.disks))?;
        last.fill("snapshot", &source.token()?, &format!(" {group} {count}"), &args.disks)?;
    }
    files.iter().try_for_each(|(file, source)| file.give_rights(source))?;
    files.iter_mut().try_for_each(|(file, _)| file.publish())?;
    // all are in the same journal
    files.last().map_or(Ok(()), |(file, _)| make_durable(file.target()))?;
    let names: Vec<PathBuf> = files.iter().map(|(file, _)| file.target().to_owned()).collect();
    NewFile::keep(files.into_iter().map(|(file, _)| file));
    names.iter().for_each(|name| println!("{}", name.display()));
    Ok(())
}

/// Runs `luna clone`.
pub fn clone(args: &CloneArgs) -> Result<()> {
    let _lun = args.targets.first().map(|target| require_lun_of(target, Some(args.patience))).transpose()?;
    let source = Source::open(&args.source)?;
    let mut last = None;
    let result = args.targets.iter().try_for_each(|target| {
        let mut file = NewFile::create("clone", &source, target.clone())?;
        // a new token for each: it ends soon
        file.fill("clone", &source.token()?, "", std::slice::from_ref(&args.source))?;
        file.give_rights(&source)?;
        file.publish()?;
        last = Some(target);
        NewFile::keep([file]);
        Ok(())
    });
    // also those before one that failed
    let result = last.map_or(Ok(()), |target| make_durable(target)).and(result);
    new_file::remove_left(args.targets.iter().map(|target| dir_of(target)));
    result
}

/// Runs `luna rollback`.
pub fn rollback(args: &RollbackArgs) -> Result<()> {
    let _lun = require_lun_of(&args.disk, Some(args.patience))?;
    let (disk, snapshot) = (&args.disk, &snapshot_of(&args.disk, &args.snapshot).unwrap_or_else(|| args.snapshot.clone()));
    let context = || format!("cannot roll {} back to {}", disk.display(), snapshot.display());
    let source = Source::open(snapshot).map_err(|e| {
        let others = snapshots_of(disk);
        let known = if others.is_empty() { String::new() } else { format!("; it has {}", others.join(", ")) };
        anyhow::anyhow!("{}{known}", crate::one_line(&e.context(format!("cannot roll {} back", disk.display()))))
    })?;
    let (shown, kept) = (disk.display(), snapshot.display());
    if look_up(disk).is_err_and(|e| e == Errno::NOENT) {
        bail!("{shown} does not exist; to make it with the content of {kept}: luna clone {kept} {shown}");
    }
    ensure!(!is_snapshot_beside(disk, snapshot), "{shown} is a snapshot; the disk comes first: luna rollback {kept} {shown}");
    let token = source.token()?;
    source.require_mount_of(disk).with_context(context)?;
    let done = set(disk, "rollback", &token);
    done.map_err(|e| explain(e, disk, snapshot, std::slice::from_ref(disk))).with_context(context)
}

/// `DISK@NAME`, if the second argument is only the NAME, as for `luna snapshot --name`.
pub(super) fn snapshot_of(disk: &Path, name: &Path) -> Option<PathBuf> {
    let mut beside = disk.to_owned().into_os_string();
    beside.push("@");
    beside.push(name);
    (name.components().count() == 1 && !name.is_file()).then(|| beside.into())
}

/// Whether `file` is called `DISK@NAME`, and `disk` is no snapshot itself.
pub(super) fn is_snapshot_beside(file: &Path, disk: &Path) -> bool {
    let name = |path: &Path| path.file_name().unwrap_or_default().as_encoded_bytes().to_owned();
    let (file_name, disk_name) = (name(file), name(disk));
    let is_own = file_name.strip_prefix(&disk_name[..]).is_some_and(|rest| rest.starts_with(b"@"));
    is_own && file.parent() == disk.parent() && !disk_name.contains(&b'@')
}

/// The names of the snapshots beside a disk.
fn snapshots_of(disk: &Path) -> Vec<String> {
    let start = format!("{}@", disk.file_name().unwrap_or_default().to_string_lossy());
    let files = dir_of(disk).read_dir().into_iter().flatten().flatten();
    let mut names: Vec<String> =
        files.filter_map(|file| Some(file.file_name().to_string_lossy().strip_prefix(&start)?.to_owned())).collect();
    names.sort();
    names
}

/// Runs `luna split`.
pub fn split(args: &SplitArgs) -> Result<()> {
    let disk = &args.disk;
    let _lun = require_lun_of(disk, None)?;
    let context = || format!("cannot split {}", disk.display());
    let bar = ProgressBar::new(disk.metadata().with_context(context)?.len()).with_style(super::bar_style("Copying"));
    require_space(disk)?;
    let mut at = "0".to_owned();
    loop {
        // a block, or "end", or "end PROOF" if the search began at 0
        at = String::from_utf8(read(disk, &format!("{LENT}{at}"))?)?;
        if at == "end" {
            at = "0".to_owned();
            continue;
        }
        let is_end = at.starts_with("end");
        bar.set_position(at.parse::<u64>().map_or(u64::MAX, |block| block.saturating_mul(4096)).min(bar.length().unwrap_or(0)));
        let begun = Instant::now();
        let done = rustix::fs::setxattr(disk, MAKE, format!("split {at}").as_bytes(), XattrFlags::empty());
        // programs that use the disk get half of the time: they wait during the call
        std::thread::sleep(begun.elapsed());
        match done {
            Ok(()) if is_end => break,
            Ok(()) => {}
            // A snapshot or a rollback came in between. Older daemons say EAGAIN, and the kernel makes EOPNOTSUPP of it.
            Err(Errno::STALE | Errno::OPNOTSUPP) => at = "0".to_owned(),
            Err(Errno::NOSPC) => bail!("{}: the volume is full; make space and run the command again, it continues", context()),
            Err(Errno::INVAL) => bail!("{}: it is not a disk; snapshots cannot be split", context()),
            Err(e) => return Err(e).with_context(context),
        }
    }
    bar.finish_and_clear();
    Ok(())
}

/// Fails if the copy of what a disk borrows would fill the volume.
fn require_space(disk: &Path) -> Result<()> {
    let space = String::from_utf8(read(disk, SPACE)?)?;
    let borrowed: u64 = space.split(' ').nth(1).and_then(|n| n.parse().ok()).unwrap_or(0);
    let volume = rustix::fs::statvfs(disk)?;
    let free = volume.f_bavail * volume.f_frsize;
    ensure!(borrowed < free, "{} borrows {}, and the volume has only {} free", disk.display(), human(borrowed), human(free));
    Ok(())
}

/// The file whose content others get. It is looked up once: if a program on another host writes it, each request for its attributes takes a
/// lock from that program.
struct Source<'a> {
    path: &'a Path,
    node: OwnedFd,
}

impl<'a> Source<'a> {
    fn open(path: &'a Path) -> Result<Self> {
        let shown = path.display();
        let node = look_up(path).with_context(|| format!("cannot read {shown}"))?;
        let is_dir = FileType::from_raw_mode(attributes(&node)?.stx_mode.into()) == FileType::Directory;
        ensure!(!is_dir, "{shown} is a directory; give the disk files in it");
        Ok(Self { path, node })
    }

    /// Fails if `other` is on another mount. The daemon would not get the command then: other file systems store it as an ordinary attribute,
    /// and report success.
    fn require_mount_of(&self, other: &Path) -> Result<()> {
        let device = |node: &OwnedFd| attributes(node).map(|a| (a.stx_dev_major, a.stx_dev_minor));
        let shown = other.display();
        let found = look_up(other).and_then(|node| device(&node)).with_context(|| format!("cannot find {shown}"))?;
        ensure!(found == device(&self.node)?, "{shown} is not on the same mount; to copy a disk elsewhere, copy a snapshot of it");
        Ok(())
    }

    fn token(&self) -> Result<Vec<u8>> {
        read_as(self.path, Path::new(&format!("/proc/self/fd/{}", self.node.as_raw_fd())), TOKEN)
    }

    /// Owner, group and permissions, as the kernel has them since [`Self::token`] has checked them.
    fn rights(&self) -> rustix::io::Result<(u32, u32, u32)> {
        let found = attributes(&self.node)?;
        Ok((found.stx_uid, found.stx_gid, u32::from(found.stx_mode) & 0o777))
    }
}

/// Finds a file without opening it.
fn look_up(path: &Path) -> rustix::io::Result<OwnedFd> {
    rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
}

/// Attributes that the kernel already has: this sends no request to the daemon.
fn attributes(node: &OwnedFd) -> rustix::io::Result<Statx> {
    let wanted = StatxFlags::TYPE | StatxFlags::MODE | StatxFlags::UID | StatxFlags::GID;
    rustix::fs::statx(node, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, wanted)
}

/// The directory of a file.
fn dir_of(file: &Path) -> &Path {
    file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Makes this file, and all that the host has changed before, durable with its name.
fn make_durable(file: &Path) -> Result<()> {
    let synced = File::open(dir_of(file)).and_then(|dir| dir.sync_all());
    synced.with_context(|| format!("{} may be lost in a power failure", file.display()))
}

/// What shows the daemon that the caller may read the file.
pub(super) fn token(file: &Path) -> Result<Vec<u8>> {
    read(file, TOKEN)
}

/// Reads an extended attribute that the daemon makes.
pub(super) fn read(file: &Path, name: &str) -> Result<Vec<u8>> {
    read_as(file, file, name)
}

/// `shown`: the name of the file for messages.
fn read_as(shown: &Path, file: &Path, name: &str) -> Result<Vec<u8>> {
    let mut value = vec![0; 64 << 10];
    let len = match rustix::fs::getxattr(file, name, &mut value[..]) {
        Err(Errno::NODATA | Errno::OPNOTSUPP) => bail!("{} is not a file on a Luna mount", shown.display()),
        other => other.with_context(|| format!("cannot read {}", shown.display()))?,
    };
    value.truncate(len);
    Ok(value)
}

fn set(target: &Path, what: &str, token: &[u8]) -> rustix::io::Result<()> {
    rustix::fs::setxattr(target, MAKE, &[what.as_bytes(), b" ", token].concat(), XattrFlags::empty())
}

/// `used`: the files that must not be in use.
fn explain(e: Errno, target: &Path, source: &Path, used: &[PathBuf]) -> anyhow::Error {
    let (to, from) = (target.display(), source.display());
    match e {
        Errno::OPNOTSUPP => {
            let mount = crate::mounts::above(target).ok().flatten().map_or_else(|| PathBuf::from("DIR"), |m| m.dir);
            let dir = luna_node::paste::path(&mount);
            anyhow::anyhow!(
                "snapshots are switched off on this volume. 'luna tune {dir} level=2' allows them; older versions of luna cannot mount it then"
            )
        }
        Errno::NOSPC => anyhow::anyhow!("no space is left, or the newest data of {from} waits for some: see 'luna status'"),
        Errno::STALE => anyhow::anyhow!("{from} was removed, or its owner or permissions have changed meanwhile; run the command again"),
        Errno::BUSY => {
            let names: Vec<_> = used.iter().map(|file| file.display().to_string()).collect();
            let hosts = super::disks::hosts_that_write(used);
            let on = if hosts.is_empty() { String::new() } else { format!(" on {}", hosts.join(" and ")) };
            anyhow::anyhow!("{} is in use{on}: end the program that has it open, or detach it if it is attached", names.join(" or "))
        }
        Errno::INVAL => {
            anyhow::anyhow!("{from} or {to} does not qualify: only regular files have snapshots, and only snapshots can be restored")
        }
        e => e.into(),
    }
}

/// Date and time, as the name of a snapshot.
fn now() -> String {
    jiff::Timestamp::now().strftime("%Y-%m-%d-%H%M%SZ").to_string()
}
