//! The loop device of an attached disk. A child process sets it up: a daemon that waits for its own mount could not end when it is killed.
//!
//! The child opens the file through a copy of the mount that is in no mount table. So the loop device does not make the mount point busy.

use luna_format::Ino;
use luna_lun::loop_device;
use luna_lun::mapper::{self, Chunk, split_number};
use rustix::fs::{Mode, OFlags};
use rustix::mount::OpenTreeFlags;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The hidden command of `luna` that calls [`serve`].
pub const COMMAND: &str = "loop-device";

/// Begins the line of a child that has succeeded.
const MADE: &str = "\0";

/// The file for a loop device.
#[derive(Debug)]
pub struct Wanted<'a> {
    /// The mount point.
    pub dir: &'a Path,
    /// The file below it.
    pub path: &'a str,
    /// `MAJOR:MINOR` of its file system.
    pub file_system: &'a str,
    /// Its inode number.
    pub ino: Ino,
    /// The size of a sector.
    pub sector_bytes: u32,
}

/// A loop device. It ends when this value is dropped and no table uses it. Then another file can get its number.
pub(crate) struct LoopPath {
    _open: File,
    /// All of the device.
    pub(crate) whole: Chunk,
}

impl LoopPath {
    /// Waits for other hosts.
    pub(crate) fn open(wanted: &Wanted<'_>) -> Result<Self, String> {
        // this also finds the program after an upgrade has replaced its file
        let mut command = Command::new("/proc/self/exe");
        command.arg0("luna").args([COMMAND, "--"]).arg(wanted.dir).args([wanted.path, wanted.file_system]);
        command.args([wanted.ino.to_string(), wanted.sector_bytes.to_string()]);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        let mut child = child.map_err(|e| format!("cannot start a process: {e}"))?;
        let said = child.stdout.take().and_then(|said| BufReader::new(said).lines().next()?.ok());
        let way = Self::take(said.as_deref().unwrap_or("the process for its loop device has failed"));
        // closes its input first
        let _ = child.wait();
        way
    }

    fn take(said: &str) -> Result<Self, String> {
        let path = said.strip_prefix(MADE).ok_or(said)?;
        let (open, meta) =
            File::open(path).and_then(|open| open.metadata().map(|meta| (open, meta))).map_err(|e| format!("{path}: {e}"))?;
        let device = split_number(meta.rdev());
        let sectors = mapper::property(device, "size").filter(|sectors| *sectors > 0).ok_or("its loop device has no size")?;
        Ok(Self { _open: open, whole: Chunk { sectors, device, at: 0 } })
    }
}

/// Runs as the child process. Prints the path of the device or an error, and keeps the device until its input ends.
pub fn serve(wanted: &Wanted<'_>) {
    let made = open(wanted)
        .and_then(|file| loop_device::create(&file, wanted.sector_bytes).map_err(|e| format!("cannot make a loop device: {e}")));
    match &made {
        Ok((_, path)) => println!("{MADE}{path}"),
        Err(why) => println!("{why}"),
    }
    let _ = std::io::stdin().read(&mut [0]);
}

fn open(wanted: &Wanted<'_>) -> Result<File, String> {
    let Wanted { dir, path, sector_bytes, .. } = *wanted;
    let copy = rustix::mount::open_tree(rustix::fs::CWD, dir, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC);
    let copy = copy.map_err(|e| format!("cannot open {}: {e}", dir.display()))?;
    // without opening it: its owner may have put something else under that name
    let find = |name: PathBuf| {
        let file = File::from(rustix::fs::openat(&copy, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()).ok()?);
        let meta = file.metadata().ok()?;
        let (major, minor) = split_number(meta.dev());
        let file_system = format!("{major}:{minor}");
        (meta.is_file() && (meta.ino(), &*file_system) == (wanted.ino, wanted.file_system)).then(|| (OwnedFd::from(file), meta.len()))
    };
    let found = names(dir, path).into_iter().find_map(find);
    let (found, size) = found.ok_or_else(|| format!("it is not {} any more; try again", dir.join(path).display()))?;
    if size == 0 {
        return Err(format!("{path} is empty; give it a size first: truncate -s SIZE FILE"));
    }
    if !size.is_multiple_of(sector_bytes.into()) {
        return Err(format!("the size of {path} is {size}, not a multiple of {sector_bytes}; round it up first: truncate -s %4096 FILE"));
    }
    let file = File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(format!("/proc/self/fd/{}", found.as_raw_fd()));
    file.map_err(|e| format!("cannot open {path}: {e}"))
}

/// The names below `dir` for which `path` may stand. On the control socket, bytes that are no UTF-8 are replaced.
fn names(dir: &Path, path: &str) -> Vec<PathBuf> {
    path.split('/').fold(vec![PathBuf::new()], |above, part| {
        let below = |above: &PathBuf| -> Vec<PathBuf> {
            if !part.contains(char::REPLACEMENT_CHARACTER) {
                return vec![above.join(part)];
            }
            let all = std::fs::read_dir(dir.join(above)).into_iter().flatten().flatten().map(|entry| entry.file_name());
            all.filter(|name| name.to_string_lossy() == part).map(|name| above.join(name)).collect()
        };
        above.iter().flat_map(below).collect()
    })
}
