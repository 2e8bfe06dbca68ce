//! The loop device of an attached image. A helper process sets it up, because a daemon that is blocked on its own mount cannot exit when it is
//! killed.
//!
//! The helper opens the image through a detached clone of the mount (`open_tree`), so the loop device does not keep the mount point busy.

use crate::disks::error::AttachError;
use luna_format::Ino;
use luna_format::retained::printable;
use luna_sys::loop_device;
use luna_sys::mapper::{self, Segment, split_number};
use rustix::fs::{Mode, OFlags};
use rustix::mount::OpenTreeFlags;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The hidden `luna` subcommand that calls [`serve`].
pub const COMMAND: &str = "loop-device";

/// The helper prints one line: this prefix and the device's path, or else an error message.
const SUCCESS_PREFIX: &str = "\0";

/// The image that backs a loop device.
#[derive(Debug)]
pub struct BackingFile<'a> {
    /// The mount point.
    pub dir: &'a Path,
    /// The image's path relative to the mount point.
    pub path: &'a str,
    /// The `MAJOR:MINOR` of the mount.
    pub file_system: &'a str,
    /// The image's inode number.
    pub ino: Ino,
    /// The logical block size of the loop device.
    pub sector_bytes: u32,
}

/// An open loop device. The kernel frees it once this value is dropped and no table refers to it, and may then reuse its number.
pub(crate) struct LoopPath {
    /// `None` in a successor, where the base device alone keeps it open, and for a bare device.
    _device: Option<File>,
    /// The whole device.
    pub(crate) segment: Segment,
}

impl LoopPath {
    /// Sets up a loop device. May wait for other hosts.
    pub(crate) fn open(backing: &BackingFile<'_>) -> Result<Self, AttachError> {
        // /proc/self/exe works even after an upgrade has replaced the binary.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("luna").args([COMMAND, "--"]).arg(backing.dir).args([backing.path, backing.file_system]);
        command.args([backing.ino.to_string(), backing.sector_bytes.to_string()]);
        let child = luna_sys::priority::ordinary(|| command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn());
        let mut child = child.map_err(AttachError::HelperSpawn)?;
        let reply = child.stdout.take().and_then(|stdout| BufReader::new(stdout).lines().next()?.ok());
        let loop_path = Self::from_reply(reply.as_deref().unwrap_or("the helper process for the loop device failed"));
        // `wait` closes the helper's stdin, which makes it exit.
        let _ = child.wait();
        loop_path
    }

    /// A loop device that lasts without this process. Opening it could wait for its I/O.
    pub(super) fn unopened(segment: Segment) -> Self {
        Self { _device: None, segment }
    }

    fn from_reply(reply: &str) -> Result<Self, AttachError> {
        let path = reply.strip_prefix(SUCCESS_PREFIX).ok_or_else(|| AttachError::Helper(reply.to_owned()))?;
        let open_error = |cause| AttachError::Io { action: "open", path: path.into(), cause };
        let file = File::open(path).map_err(open_error)?;
        let device = split_number(file.metadata().map_err(open_error)?.rdev());
        let sectors = mapper::property(device, "size").filter(|sectors| *sectors > 0).ok_or(AttachError::LoopSize)?;
        Ok(Self { _device: Some(file), segment: Segment { sectors, device, offset: 0 } })
    }
}

/// The body of the helper process. Prints the device's path or an error, then keeps the device open until stdin is closed.
pub fn serve(backing: &BackingFile<'_>) {
    let created = open(backing).and_then(|file| loop_device::create(&file, backing.sector_bytes).map_err(AttachError::LoopSetup));
    match &created {
        Ok(device) => println!("{SUCCESS_PREFIX}{}", device.path),
        Err(error) => println!("{}", printable(error.to_string().as_bytes())),
    }
    let _ = std::io::stdin().read(&mut [0]);
}

fn open(backing: &BackingFile<'_>) -> Result<File, AttachError> {
    let BackingFile { dir, path, sector_bytes, .. } = *backing;
    let mount = rustix::mount::open_tree(rustix::fs::CWD, dir, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC);
    let mount = mount.map_err(|error| match error {
        rustix::io::Errno::NOSYS => AttachError::OldKernel,
        error => AttachError::Io { action: "open", path: dir.into(), cause: error.into() },
    })?;
    // O_PATH checks the file without really opening it. Its owner may have put something else under that name.
    let find = |name: PathBuf| {
        let file = File::from(rustix::fs::openat(&mount, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()).ok()?);
        let meta = file.metadata().ok()?;
        let (major, minor) = split_number(meta.dev());
        let file_system = format!("{major}:{minor}");
        (meta.is_file() && (meta.ino(), &*file_system) == (backing.ino, backing.file_system)).then(|| (OwnedFd::from(file), meta.len()))
    };
    let found = candidate_paths(dir, path).into_iter().find_map(find);
    let (found, size) = found.ok_or_else(|| AttachError::Renamed(dir.join(path)))?;
    if size == 0 {
        return Err(AttachError::Empty(path.to_owned()));
    }
    if !size.is_multiple_of(sector_bytes.into()) {
        return Err(AttachError::UnalignedSize { path: path.to_owned(), size, sector_bytes });
    }
    let file = File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(format!("/proc/self/fd/{}", found.as_raw_fd()));
    file.map_err(|cause| AttachError::Io { action: "open", path: path.into(), cause })
}

/// The paths below `dir` that `path` may denote. There can be several, because the control socket replaces bytes that are not valid UTF-8.
fn candidate_paths(dir: &Path, path: &str) -> Vec<PathBuf> {
    path.split('/').fold(vec![PathBuf::new()], |parent, part| {
        let below = |parent: &PathBuf| -> Vec<PathBuf> {
            if !part.contains(char::REPLACEMENT_CHARACTER) {
                return vec![parent.join(part)];
            }
            let all = std::fs::read_dir(dir.join(parent)).into_iter().flatten().flatten().map(|entry| entry.file_name());
            all.filter(|name| name.to_string_lossy() == part).map(|name| parent.join(name)).collect()
        };
        parent.iter().flat_map(below).collect()
    })
}
