//! Reads the properties of block devices from sysfs: whether other hosts can write to a device, and which other devices it is part of.
//!
//! A device that sysfs does not describe is assumed to be shared with other hosts. If that is wrong, an administrator has to set one option,
//! whereas the opposite mistake would destroy data. Tests pass a fake sysfs root.

use crate::AlignedBuf;
use linux_raw_sys::general::{
    CEPH_SUPER_MAGIC, CIFS_SUPER_MAGIC, FUSE_SUPER_MAGIC, NFS_SUPER_MAGIC, OCFS2_SUPER_MAGIC, SMB2_SUPER_MAGIC, V9FS_MAGIC,
};
use luna_sys::mapper;
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

/// Where the kernel describes its devices.
const SYSFS: &str = "/sys";
const GFS2_MAGIC: u32 = 0x0116_1970;
const LUSTRE_SUPER_MAGIC: u32 = 0x0bd0_0bd0;
const GPFS_SUPER_MAGIC: u32 = 0x4750_4653;
/// The `f_type` of file systems whose files other hosts can write to. FUSE is included because it may be one of them (GlusterFS, sshfs, virtiofs).
const SHARED_FILE_SYSTEMS: [u32; 10] = [
    NFS_SUPER_MAGIC,
    CIFS_SUPER_MAGIC,
    SMB2_SUPER_MAGIC,
    CEPH_SUPER_MAGIC,
    GFS2_MAGIC,
    OCFS2_SUPER_MAGIC,
    V9FS_MAGIC,
    LUSTRE_SUPER_MAGIC,
    GPFS_SUPER_MAGIC,
    FUSE_SUPER_MAGIC,
];

/// How long to wait for the other paths to a LUN after one has replied.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a rescan waits for the first path. The hosts have 30 s to see a new size.
const RESCAN_PATH_TIMEOUT: Duration = Duration::from_secs(10);

/// Why the paths to a LUN cannot be listed.
#[derive(Debug, thiserror::Error)]
pub enum PathsError {
    /// The device is a single path of a multipath map.
    #[error("{} is one path of /dev/mapper/{map}", device.display())]
    SinglePath {
        /// The device as the caller named it.
        device: PathBuf,
        /// The name of the multipath map.
        map: String,
    },
    /// The device is a partition, a logical volume or a RAID array.
    #[error("{} is a part of a LUN; only a whole LUN can be reserved", .0.display())]
    NotWholeLun(PathBuf),
    /// The device has no directory in sysfs.
    #[error("cannot find {} in /sys: {cause}", device.display())]
    NotInSysfs {
        /// The device as the caller named it.
        device: PathBuf,
        /// The kernel's error.
        cause: std::io::Error,
    },
    /// A device node or a sysfs directory could not be examined.
    #[error("{}: {cause}", path.display())]
    Io {
        /// The node or directory.
        path: PathBuf,
        /// The kernel's error.
        cause: std::io::Error,
    },
}

/// Whether only this host can write to the file or block device at `path`. This is true of a file on a local file system, and of a device that is
/// backed by such a file or by memory. It is never true of a physical disk, because nothing shows how many hosts are connected to it.
pub fn is_private(path: &Path) -> bool {
    let Ok(meta) = path.metadata() else { return false };
    if !meta.file_type().is_block_device() {
        return !is_on_network(path);
    }
    disk_dir(Path::new(SYSFS), meta.rdev()).is_some_and(|dir| is_private_disk(&dir))
}

/// The loop device over the file at `path`, if that device is in use (mounted, or part of another device).
pub fn busy_loop(path: &Path) -> Option<PathBuf> {
    let file = path.canonicalize().ok().filter(|p| p.is_file())?;
    let loops = std::fs::read_dir(Path::new(SYSFS).join("class/block")).ok()?.flatten().map(|e| e.path());
    let devices = loops.filter(|dir| Path::new(&read_text(dir.join("loop/backing_file"))) == file);
    let mut devices = devices.filter_map(|dir| Some(Path::new("/dev").join(dir.file_name()?)));
    let is_busy = |d: &PathBuf| {
        let claimed = std::fs::File::options().read(true).custom_flags(libc::O_EXCL).open(d);
        claimed.is_err_and(|e| e.raw_os_error() == Some(libc::EBUSY))
    };
    devices.find(is_busy)
}

/// Lists this host's block devices. Omits components of other devices (multipath paths, RAID members), and the devices of attached images
/// ([`luna_sys::mapper`]), in which guests may keep volumes of their own.
pub fn all() -> std::io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(Path::new(SYSFS).join("class/block"))? {
        let dir = entry?.path();
        let is_attached_image = |dir: &PathBuf| read_text(dir.join("dm/uuid")).starts_with(mapper::UUID_PREFIX);
        let belongs_to_guest =
            is_attached_image(&dir) || luna_sys::loop_device::is_ours(&dir) || luna_sys::bare_loop::owner(&dir).is_some();
        if read_text(dir.join("size")) == "0" || belongs_to_guest || !entries(&dir.join("holders")).iter().all(is_attached_image) {
            continue;
        }
        let map = read_text(dir.join("dm/name"));
        let name = dir.file_name().unwrap_or_default().to_string_lossy().replace('!', "/");
        found.push(if map.is_empty() { Path::new("/dev").join(name) } else { Path::new("/dev/mapper").join(map) });
    }
    found.sort();
    Ok(found)
}

/// Whether `path` is a block device that other hosts may write to.
pub fn is_shared_disk(path: &Path) -> bool {
    path.metadata().is_ok_and(|meta| meta.file_type().is_block_device()) && !is_private(path)
}

/// The paths to the LUN at `path`: the disks of a multipath map, or the disk itself. Each path must be registered for a reservation.
///
/// # Errors
/// The device is not a whole LUN. A reservation would also lock out the users of the rest.
pub(crate) fn paths(path: &Path) -> Result<Vec<PathBuf>, PathsError> {
    if let Some(map) = multipath_map(path) {
        return Err(PathsError::SinglePath { device: path.into(), map });
    }
    let meta = path.metadata().map_err(|cause| PathsError::Io { path: path.into(), cause })?;
    let link = sysfs_link(Path::new(SYSFS), meta.rdev());
    let dir = link.canonicalize().map_err(|cause| PathsError::NotInSysfs { device: path.into(), cause })?;
    let names = disks_of(&dir).ok_or_else(|| PathsError::NotWholeLun(path.into()))?;
    Ok(names.iter().map(|name| Path::new("/dev").join(name.replace('!', "/"))).collect())
}

/// The sysfs directories of the LUN at `path` and of its paths.
///
/// # Errors
/// The device is not a whole LUN.
pub fn sysfs_dirs(path: &Path) -> Result<(PathBuf, Vec<PathBuf>), PathsError> {
    let class = Path::new(SYSFS).join("class/block");
    let resolve = |dir: PathBuf| dir.canonicalize().map_err(|cause| PathsError::Io { path: dir.clone(), cause });
    let disks = paths(path)?.into_iter().map(|disk| resolve(class.join(disk.file_name().unwrap_or_default())));
    let number = path.metadata().map_err(|cause| PathsError::Io { path: path.into(), cause })?.rdev();
    Ok((resolve(sysfs_link(Path::new(SYSFS), number))?, disks.collect::<Result<_, _>>()?))
}

/// The paths to the LUN at `device` that complete a read now. This excludes standby paths, and takes about a second if all paths are down.
pub fn reachable_paths(device: &Path) -> Vec<PathBuf> {
    readable_paths(device, PROBE_TIMEOUT)
}

fn readable_paths(device: &Path, timeout: Duration) -> Vec<PathBuf> {
    let replies = ask_paths(paths(device).unwrap_or_default(), timeout, read_first_block);
    replies.into_iter().filter_map(|(path, reply)| reply.is_ok().then_some(path)).collect()
}

/// Runs `ask` on all paths in parallel, and returns the results that arrive in time, in the order of `paths`.
///
/// The first reply may take until `timeout`, because a busy array is slow on all its paths. The other paths then get as long again, and at
/// least [`PROBE_TIMEOUT`], so that an unreachable one causes little delay. "Not implemented" is a reply too; other errors are not.
pub(crate) fn ask_paths<T: Send + 'static>(
    paths: Vec<PathBuf>,
    timeout: Duration,
    ask: fn(&Path) -> io::Result<T>,
) -> Vec<(PathBuf, io::Result<T>)> {
    let (sender, receiver) = channel();
    let begun = Instant::now();
    for (index, path) in paths.iter().cloned().enumerate() {
        let sender = sender.clone();
        let probe = move || sender.send((index, ask(&path))).unwrap_or_default();
        let _ = std::thread::Builder::new().name("luna-path-test".into()).spawn(probe);
    }
    drop(sender);
    let mut results: Vec<_> = paths.iter().map(|_| None).collect();
    let mut limit_after_reply = None;
    while let Ok((index, result)) = receiver.recv_timeout(limit_after_reply.unwrap_or(timeout).saturating_sub(begun.elapsed())) {
        if !matches!(&result, Err(error) if error.kind() != io::ErrorKind::Unsupported) {
            let took = begun.elapsed();
            limit_after_reply.get_or_insert(took + took.max(PROBE_TIMEOUT));
        }
        results[index] = Some(result);
    }
    paths.into_iter().zip(results).filter_map(|(path, result)| Some((path, result?))).collect()
}

fn read_first_block(path: &Path) -> io::Result<()> {
    let mut block = AlignedBuf::new(4096);
    std::fs::File::options().read(true).custom_flags(libc::O_DIRECT).open(path)?.read_exact_at(block.bytes_mut(), 0)
}

/// A sysfs attribute of the SCSI device behind this disk, such as `vendor` or `wwid`. It is empty if the device has none.
pub(crate) fn scsi_attribute(disk: &Path, name: &str) -> String {
    read_text(Path::new(SYSFS).join("class/block").join(disk.file_name().unwrap_or_default()).join("device").join(name))
}

/// Rescans the size of the LUN at `path` on each reachable path, and asks multipathd to resize the map. If this fails, the device keeps its old
/// size, which the caller will notice. Unreachable paths are skipped, because the kernel would set their size to 0.
pub(crate) fn rescan(path: &Path) {
    for disk in readable_paths(path, RESCAN_PATH_TIMEOUT) {
        let dir = Path::new("/sys/class/block").join(disk.file_name().unwrap_or_default());
        let _ = std::fs::write(dir.join("device/rescan"), "1");
        super::nvme::rescan(&dir);
    }
    let Some(dir) = path.metadata().ok().and_then(|meta| sysfs_link(Path::new(SYSFS), meta.rdev()).canonicalize().ok()) else { return };
    let size = |dir: &Path| read_text(dir.join("size")).parse::<u64>().unwrap_or(0);
    if read_text(dir.join("dm/uuid")).starts_with("mpath-") && entries(&dir.join("slaves")).iter().any(|part| size(part) > size(&dir)) {
        let name = read_text(dir.join("dm/name"));
        let _ = luna_sys::priority::ordinary(|| std::process::Command::new("multipathd").args(["resize", "map", &name]).output());
    }
}

/// Names of the disks of the multipath map, or of the single disk, with the sysfs directory `dir`.
/// `None` for partitions, logical volumes and arrays.
fn disks_of(dir: &Path) -> Option<Vec<String>> {
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let parts = entries(&dir.join("slaves"));
    if parts.is_empty() {
        return (!dir.join("partition").exists()).then(|| vec![name(dir)]);
    }
    // A multipath map is recognized by its UUID, or because all its disks have the same WWID and the same size as the map.
    let named = read_text(dir.join("dm/uuid")).starts_with("mpath-");
    let size = read_text(dir.join("size"));
    let identity = read_text(parts[0].join("device/wwid"));
    let same =
        |part: &PathBuf| !identity.is_empty() && read_text(part.join("device/wwid")) == identity && read_text(part.join("size")) == size;
    (named || parts.iter().all(same)).then(|| parts.iter().map(|part| name(part)).collect())
}

/// The content of a sysfs file; empty if it does not exist.
pub(super) fn read_text(path: PathBuf) -> String {
    std::fs::read_to_string(path).unwrap_or_default().trim_end().to_owned()
}

fn is_on_network(file: &Path) -> bool {
    rustix::fs::statfs(file).is_ok_and(|fs| SHARED_FILE_SYSTEMS.contains(&(fs.f_type as u32)))
}

/// The sysfs link of the device with this device number.
fn sysfs_link(sysfs: &Path, number: u64) -> PathBuf {
    sysfs.join(format!("dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number)))
}

/// The sysfs directory of the disk with this device number, or of the disk that contains the partition with this number.
fn disk_dir(sysfs: &Path, number: u64) -> Option<PathBuf> {
    whole_disk(&sysfs_link(sysfs, number))
}

/// Resolves a sysfs link to the directory of a whole disk, even if it points to a partition.
fn whole_disk(link: &Path) -> Option<PathBuf> {
    let dir = link.canonicalize().ok()?;
    if dir.join("partition").exists() { dir.parent().map(Path::to_path_buf) } else { Some(dir) }
}

fn is_private_disk(dir: &Path) -> bool {
    if let Ok(file) = std::fs::read_to_string(dir.join("loop/backing_file")) {
        return !is_on_network(Path::new(file.trim_end()));
    }
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    if name.starts_with("ram") || name.starts_with("zram") {
        return true;
    }
    // A map or array is private if all its parts are. A multipath map without parts is not: all its paths have failed.
    let parts: Vec<_> = entries(&dir.join("slaves"));
    !parts.is_empty() && parts.iter().all(|part| whole_disk(part).is_some_and(|dir| is_private_disk(&dir)))
}

/// Detects that the kernel has removed a block device. This process keeps the device open, so its number cannot be reused.
#[derive(Debug)]
pub(crate) struct Presence {
    sysfs_link: PathBuf,
}

impl Presence {
    /// Returns `None` if sysfs does not describe the device with this number, so that its removal cannot be detected.
    pub(crate) fn of(number: u64) -> Option<Self> {
        Self::at(sysfs_link(Path::new(SYSFS), number))
    }

    pub(super) fn at(link: PathBuf) -> Option<Self> {
        link.symlink_metadata().is_ok().then_some(Self { sysfs_link: link })
    }

    /// Whether the device was removed. Returns `false` if sysfs itself is unmounted or unreadable.
    pub(crate) fn is_removed(&self) -> bool {
        self.sysfs_link.symlink_metadata().is_err_and(|e| e.kind() == std::io::ErrorKind::NotFound)
            && self.sysfs_link.parent().is_some_and(Path::is_dir)
    }
}

/// Whether the block device with this number is read-only. Opening it for writing succeeds; only the writes fail.
pub(crate) fn is_read_only(number: u64) -> bool {
    std::fs::read_to_string(sysfs_link(Path::new(SYSFS), number).join("ro")).is_ok_and(|text| text.trim_end() == "1")
}

/// Whether the kernel sends flushes to the block device with this number.
pub(crate) fn has_write_cache(number: u64) -> bool {
    disk_dir(Path::new(SYSFS), number).is_none_or(|dir| read_text(dir.join("queue/write_cache")) == "write back")
}

/// Whether the block device with this number supports discard.
pub(crate) fn can_discard(number: u64) -> bool {
    disk_dir(Path::new(SYSFS), number).is_none_or(|dir| read_text(dir.join("queue/discard_max_bytes")) != "0")
}

/// How many I/Os the kernel queues for the block device at `path` before it blocks the submitter (`nr_requests`), if known.
pub fn queue_length(path: &Path) -> Option<usize> {
    let meta = path.metadata().ok().filter(|meta| meta.file_type().is_block_device())?;
    queue_length_of(&disk_dir(Path::new(SYSFS), meta.rdev())?)
}

/// A map without a queue of its own forwards its I/O, so the shortest underlying queue is the limit.
fn queue_length_of(disk: &Path) -> Option<usize> {
    if let Some(paths) = super::nvme::paths(disk) {
        return paths.iter().filter_map(|path| queue_length_of(path)).min();
    }
    let own = read_text(disk.join("queue/nr_requests")).parse().ok();
    own.or_else(|| entries(&disk.join("slaves")).iter().filter_map(|part| queue_length_of(&whole_disk(part)?)).min())
}

/// Checks that `path` is not a single path of a multipath device.
///
/// # Errors
/// The device is a single path. Using it would bypass the multipath map.
pub fn check_not_single_path(path: &Path) -> crate::Result<()> {
    let refused = |map| format!("{}: one path of a multipath device; give /dev/mapper/{map} instead", path.display());
    multipath_map(path).map_or(Ok(()), |map| Err(crate::LunError::Refused(refused(map))))
}

/// The name of the multipath map that has the block device at `path` as one of its paths. Using such a device directly bypasses the other
/// paths and the claim on the map.
fn multipath_map(path: &Path) -> Option<String> {
    let meta = path.metadata().ok().filter(|meta| meta.file_type().is_block_device())?;
    multipath_map_over(&disk_dir(Path::new(SYSFS), meta.rdev())?)
}

fn multipath_map_over(disk: &Path) -> Option<String> {
    let maps = entries(&disk.join("holders"));
    maps.iter().find(|map| read_text(map.join("dm/uuid")).starts_with("mpath-")).map(|map| read_text(map.join("dm/name")))
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{create_dir_all, write};
    use std::os::unix::fs::symlink;

    /// Makes a sysfs with the devices of a SAN host: a loop device, a disk with a partition, and maps over them.
    fn fake_sysfs(name: &str) -> PathBuf {
        let root = tempfile::TempDir::with_prefix(format!("luna-sysfs-{name}-")).expect("a temporary directory").keep();
        create_dir_all(root.join("dev/block")).unwrap();
        for (device, number) in [
            ("loop0", "7:0"),
            ("zram0", "252:0"),
            ("sda", "8:0"),
            ("sda/sda1", "8:1"),
            ("dm-0", "253:0"),
            ("dm-1", "253:1"),
            ("dm-2", "253:2"),
            ("dm-3", "253:3"),
            ("sdb", "8:16"),
            ("sdc", "8:32"),
        ] {
            create_dir_all(root.join("devices").join(device).join("slaves")).unwrap();
            symlink(root.join("devices").join(device), root.join("dev/block").join(number)).unwrap();
        }
        let devices = root.join("devices");
        write(devices.join("sda/sda1/partition"), "1\n").unwrap();
        create_dir_all(devices.join("loop0/loop")).unwrap();
        write(devices.join("loop0/loop/backing_file"), "/\n").unwrap();
        for (map, part) in [("dm-0", "loop0"), ("dm-1", "loop0"), ("dm-1", "sda/sda1")] {
            symlink(devices.join(part), devices.join(map).join("slaves").join(part.replace('/', "-"))).unwrap();
        }
        // sda is a path of the multipath map dm-2; dm-0 is an LVM volume on loop0
        for (map, uuid, disk) in [("dm-2", "mpath-3600", "sda"), ("dm-0", "LVM-x", "loop0")] {
            create_dir_all(devices.join(map).join("dm")).unwrap();
            write(devices.join(map).join("dm/uuid"), format!("{uuid}\n")).unwrap();
            write(devices.join(map).join("dm/name"), "mpatha\n").unwrap();
            create_dir_all(devices.join(disk).join("holders")).unwrap();
            symlink(devices.join(map), devices.join(disk).join("holders").join(map)).unwrap();
        }
        root
    }

    /// Regression test: a mount on a busy array failed with "no path to it answers".
    #[test]
    fn a_slow_first_path_is_waited_for() {
        let ask = |path: &Path| {
            if path == Path::new("failed") {
                return Err(io::Error::other("the path is down"));
            }
            std::thread::sleep(PROBE_TIMEOUT + PROBE_TIMEOUT / 5);
            Ok(())
        };
        let replies = ask_paths(vec!["failed".into(), "slow".into()], Duration::from_mins(10), ask);
        assert_eq!(replies.iter().map(|(_, reply)| reply.is_ok()).collect::<Vec<_>>(), [false, true]);
    }

    #[test]
    fn paths_of_a_multipath_map_are_recognized() {
        let root = fake_sysfs("path");
        let map = |major, minor| disk_dir(&root, rustix::fs::makedev(major, minor)).and_then(|dir| multipath_map_over(&dir));
        assert_eq!(map(8, 0).as_deref(), Some("mpatha"));
        assert_eq!(map(8, 1).as_deref(), Some("mpatha"), "a partition of a path");
        assert_eq!(map(7, 0), None, "a logical volume is not a multipath map");
        assert_eq!(map(253, 2), None, "the map itself");
        std::fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn only_whole_luns_can_be_reserved() {
        let root = fake_sysfs("whole");
        let disks = |major, minor| disks_of(&sysfs_link(&root, rustix::fs::makedev(major, minor)).canonicalize().unwrap());
        symlink(root.join("devices/sda"), root.join("devices/dm-2/slaves/sda")).unwrap();
        assert_eq!(disks(253, 2), Some(vec!["sda".to_owned()]), "the paths of a multipath map");
        assert_eq!(disks(8, 0), Some(vec!["sda".to_owned()]), "a disk");
        assert_eq!(disks(8, 1), None, "a partition");
        assert_eq!(disks(253, 1), None, "a logical volume");
        // a map without the name prefix of multipathd: two disks with the same identity, and the map has their size
        let devices = root.join("devices");
        symlink(devices.join("sdb"), devices.join("dm-3/slaves/sdb")).unwrap();
        symlink(devices.join("sdc"), devices.join("dm-3/slaves/sdc")).unwrap();
        assert_eq!(disks(253, 3), None, "disks without an identity");
        for (disk, size) in [("dm-3", "8"), ("sdb", "8"), ("sdc", "8")] {
            create_dir_all(devices.join(disk).join("device")).unwrap();
            write(devices.join(disk).join("size"), format!("{size}\n")).unwrap();
            write(devices.join(disk).join("device/wwid"), "naa.6001\n").unwrap();
        }
        assert_eq!(
            disks(253, 3).map(|mut d| {
                d.sort();
                d
            }),
            Some(vec!["sdb".to_owned(), "sdc".to_owned()])
        );
        write(devices.join("dm-3/size"), "4\n").unwrap();
        assert_eq!(disks(253, 3), None, "a logical volume on one LUN");
        std::fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn the_queue_of_a_map_is_the_shortest_below_it() {
        let root = fake_sysfs("queue");
        let length = |major, minor| queue_length_of(&disk_dir(&root, rustix::fs::makedev(major, minor)).unwrap());
        assert_eq!(length(253, 1), None, "nothing is known");
        for (disk, requests) in [("sda", "64\n"), ("loop0", "128\n"), ("dm-2", "2048\n")] {
            create_dir_all(root.join("devices").join(disk).join("queue")).unwrap();
            write(root.join("devices").join(disk).join("queue/nr_requests"), requests).unwrap();
        }
        assert_eq!(length(8, 1), Some(64), "a partition has the queue of its disk");
        assert_eq!(length(253, 1), Some(64), "a map over a loop device and a partition");
        assert_eq!(length(253, 2), Some(2048), "a map with its own queue");
        let subsystem = root.join("devices/nvme-subsys0");
        let disk = root.join("devices/nvme0n1");
        for (path, requests) in [("nvme0/nvme0c0n1", "127\n"), ("nvme1/nvme0c1n1", "31\n"), ("nvme1/nvme0c1n2", "15\n")] {
            create_dir_all(subsystem.join(path).join("queue")).unwrap();
            write(subsystem.join(path).join("queue/nr_requests"), requests).unwrap();
        }
        write(subsystem.join("iopolicy"), "numa\n").unwrap();
        create_dir_all(&disk).unwrap();
        symlink(&subsystem, disk.join("device")).unwrap();
        assert_eq!(queue_length_of(&disk), Some(31), "an NVMe namespace with two paths");
        std::fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn only_local_files_and_memory_are_private() {
        let root = fake_sysfs("private");
        for ((major, minor), private, what) in [
            ((7, 0), true, "a loop device over a local file"),
            ((252, 0), true, "memory"),
            ((8, 0), false, "a disk"),
            ((8, 1), false, "a partition of a disk"),
            ((253, 0), true, "a map over a loop device"),
            ((253, 1), false, "a map over a loop device and a disk"),
            ((253, 2), false, "a map without paths"),
            ((9, 9), false, "a device that is not in sysfs"),
        ] {
            let found = disk_dir(&root, rustix::fs::makedev(major, minor)).is_some_and(|dir| is_private_disk(&dir));
            assert_eq!(found, private, "{what}");
        }
        assert!(is_private(&std::env::temp_dir()), "a local file");
        assert!(!is_private(Path::new("/no/such/file")));
        std::fs::remove_dir_all(root).unwrap();
    }
}
