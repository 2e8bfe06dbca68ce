//! Images that were deleted while still open. Their data is lost when the last process closes them, but until then `luna clone`
//! can copy it from `/proc/PID/fd/N`.
//!
//! Invariant: nothing here opens a file on the volume.

use super::disk::{Disk, Opener};
use luna_client::paste::{self, word};
use luna_client::{mounts, processes};
use luna_control::disks::OpenDisk;
use luna_sys::process::inode_of;
use luna_sys::procfs;
use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    fs::{read_dir, read_to_string},
    io::ErrorKind,
    path::{Path, PathBuf},
};

/// The open files that have no name any more. `traffic`: all open files, as the daemon knows them. `named`: all inodes with a name.
pub(super) fn find(traffic: &[OpenDisk], named: &BTreeSet<u64>, device: &str) -> Vec<Disk> {
    let mut found = BTreeMap::<u64, Disk>::new();
    for file in traffic {
        let inode = file.inode;
        if named.contains(&inode) {
            continue;
        }
        let size = file.size.unwrap_or(0);
        let used = file.allocated.unwrap_or(0);
        let new = || Disk {
            file: format!("inode {inode}").into(),
            inode,
            size,
            used,
            exclusive: Some(used),
            snapshots_exclusive: Some(0),
            snapshots_reclaimable: Some(0),
            reclaimable: Some(0),
            deleted: true,
            ..Disk::default()
        };
        let disk = found.entry(inode).or_insert_with(new);
        // a host forgets the name some time after the deletion
        if let Some(name) = &file.file {
            disk.file = name.into();
        }
    }
    if !found.is_empty() {
        let openers = openers(device, &found.keys().copied().collect());
        openers.into_iter().for_each(|(inode, opener)| found.entry(inode).or_default().programs.push(opener));
    }
    found.into_values().collect()
}

/// The programs of this host that have these inodes of a file system open; one descriptor of each. Reads only what the kernel knows.
fn openers(device: &str, inodes: &BTreeSet<u64>) -> Vec<(u64, Opener)> {
    let mut found = Vec::new();
    for pid in processes::process_ids() {
        let process = PathBuf::from(format!("/proc/{pid}"));
        let mut seen = BTreeSet::new();
        let table = LazyCell::new(|| mounts::table_of(pid));
        for fd in read_dir(process.join("fdinfo")).into_iter().flatten().flatten() {
            let info = read_to_string(fd.path()).unwrap_or_default();
            let Some(mount) = procfs::number(&info, "mnt_id") else { continue };
            let is_on_device = || table.iter().any(|other| other.id == mount && other.device == device);
            let Some(inode) = inode_of(&process.join("fd").join(fd.file_name()), &info, is_on_device) else { continue };
            if !inodes.contains(&inode) || seen.contains(&inode) {
                continue;
            }
            if is_on_device()
                && let Some(fd) = fd.file_name().to_str().and_then(|name| name.parse().ok())
            {
                seen.insert(inode);
                let program = read_to_string(process.join("comm")).unwrap_or_default().trim().to_owned();
                found.push((inode, Opener { pid, fd, program }));
            }
        }
    }
    found
}

/// Says how to keep the content of the deleted disks. Nothing, if no program has them open any more. `own`: the name of this host.
pub fn explain(dir: &Path, disks: &[Disk], own: &str) -> String {
    let way = |disk: &Disk| {
        let name = paste::path(&disk.file);
        if let Some(Opener { pid, fd, program }) = disk.programs.first() {
            let new = paste::path(&free_name(dir, disk));
            return Some(format!("  luna clone /proc/{pid}/fd/{fd} {new}    # {name}, open in {}\n", word(program)));
        }
        let others: Vec<&str> = disk.open_on.iter().map(String::as_str).filter(|host| *host != own).collect();
        (!others.is_empty()).then(|| format!("  {name}: run 'luna disks' on {} to get the command\n", others.join(" or ")))
    };
    let ways: String = disks.iter().filter(|disk| disk.deleted).filter_map(way).collect();
    if ways.is_empty() {
        return ways;
    }
    format!(
        "\nThe data of a deleted image is lost when the last process closes it. To rescue it, pause its VM, run the command below, \
         and only then stop the VM. Anything written after the command is not in the new image. For a clean guest shutdown, see {}, \
         \"An image was deleted\"\n{ways}",
        luna_client::manual::page("troubleshooting.md")
    )
}

/// A path for the content of a deleted file: its old one, if that is free.
fn free_name(dir: &Path, disk: &Disk) -> PathBuf {
    let is_unknown = disk.file == Path::new(&format!("inode {}", disk.inode));
    let old = dir.join(if is_unknown { Path::new("NEW.raw") } else { &disk.file });
    // the directory may be deleted, too
    let has_parent = old.parent().is_some_and(Path::is_dir);
    let old = if has_parent { old } else { dir.join(old.file_name().unwrap_or_default()) };
    let mut marked = old.clone().into_os_string();
    marked.push(".deleted");
    let by_inode = old.with_file_name(format!("inode-{}.deleted", disk.inode));
    // A name that is too long gives another error.
    let is_free = |path: &PathBuf| path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound);
    [old, marked.into()].into_iter().find(is_free).unwrap_or(by_inode)
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_client::escape::escaped;
    use luna_client::temporary::Scratch;
    use std::{fs::File, os::unix::fs::MetadataExt};

    #[test]
    fn open_files_without_a_name_are_deleted() {
        let open = |inode: u64, file: Option<&str>| OpenDisk {
            inode,
            file: file.map(str::to_owned),
            size: Some(9),
            allocated: Some(4),
            ..OpenDisk::default()
        };
        let traffic = [open(7, Some("a.raw")), open(8, None), open(9, None), open(9, Some("b.raw"))];
        let found = find(&traffic, &[7].into(), "0:0");
        assert_eq!(found.iter().map(|disk| escaped(&disk.file)).collect::<Vec<_>>(), ["inode 8", "b.raw"]);
        assert!(found.iter().all(|disk| disk.deleted && disk.size == 9 && disk.used == 4 && disk.programs.is_empty()));
    }

    #[test]
    fn a_deleted_disk_has_a_command_while_a_program_uses_it() {
        let disk = |file: &str, programs: &[Opener], open_on: &[&str]| Disk {
            file: file.into(),
            deleted: true,
            programs: programs.to_vec(),
            open_on: open_on.iter().map(|host| (*host).to_owned()).collect(),
            ..Disk::default()
        };
        let opener = Opener { pid: 7, fd: 9, program: "qemu".into() };
        let (dir, closed) = (Path::new("/nowhere"), disk("c", &[], &["kvm1"]));
        assert_eq!(explain(dir, std::slice::from_ref(&closed), "kvm1"), "");
        let text = explain(dir, &[disk("a b", &[opener], &["kvm1"]), closed, disk("d", &[], &["kvm1", "kvm2"])], "kvm1");
        let lines: Vec<&str> = text.lines().skip(2).collect();
        let command = "  luna clone /proc/7/fd/9 '/nowhere/a b'    # 'a b', open in qemu";
        assert_eq!(lines, [command, "  d: run 'luna disks' on kvm2 to get the command"]);
    }

    #[test]
    fn the_suggested_name_is_free_and_not_too_long() {
        let scratch = Scratch::create().expect("a directory");
        let longest = "x".repeat(255);
        for (taken, suggested) in [("a", "a.deleted"), (longest.as_str(), "inode-7.deleted")] {
            File::create(scratch.path().join(taken)).expect("a file");
            let disk = Disk { file: taken.into(), inode: 7, ..Disk::default() };
            assert_eq!(free_name(scratch.path(), &disk), scratch.path().join(suggested));
        }
    }

    #[test]
    fn a_program_is_found_by_what_it_has_open() {
        let file = File::open(std::env::current_exe().expect("a path")).expect("a file");
        let meta = file.metadata().expect("readable");
        let device = format!("{}:{}", rustix::fs::major(meta.dev()), rustix::fs::minor(meta.dev()));
        let found = openers(&device, &[meta.ino()].into());
        // the device of some file systems, such as btrfs, is another one than that of their mount
        let mounts = String::from_utf8_lossy_owned(std::fs::read("/proc/self/mountinfo").expect("readable"));
        if mounts.lines().any(|line| line.split(' ').nth(2) == Some(&device)) {
            assert!(found.iter().any(|(inode, opener)| *inode == meta.ino() && opener.pid == std::process::id()), "{found:?}");
        }
        assert!(openers("0:0", &[meta.ino()].into()).is_empty());
    }
}
