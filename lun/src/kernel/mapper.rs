//! Block devices over parts of a LUN, made by device-mapper: `luna attach` maps the extents of a disk file into one. Runs `dmsetup`.
//!
//! Invariants: the uuid of each device starts with [`PREFIX`], so a later process finds what this one has left. Each call has a time limit:
//! device-mapper waits for the requests in flight, and while all paths are down those do not end.

use std::fmt::Write as _;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// First part of the uuid of each device.
pub const PREFIX: &str = "LUNA-";
/// Sectors per block.
const SECTORS: u64 = crate::BLOCK_BYTES / 512;
/// Time limit of one call of dmsetup.
const LIMIT: Duration = Duration::from_secs(10);
/// Time for udev to create the node of a new device.
const UDEV_TIME: Duration = Duration::from_secs(2);
/// The ioctl that describes a device: `_IOWR(0xfd, 7, struct dm_ioctl)`.
const DEV_STATUS: libc::Ioctl = 0xC138_FD07_u32 as libc::Ioctl;
const SYSFS: &str = "/sys/class/block";
/// Version of Linux from which on a flush of a device is sent to its LUN once, and not once for each piece.
const ONE_FLUSH: (u32, u32) = (6, 11);
/// So many flushes at once do not hurt.
const FEW_PIECES: usize = 16;

/// The table of a device: its pieces in order, each with its length and its address on the LUN in blocks. Requests to a piece without an
/// address fail. `lun`: major and minor number.
pub fn table(lun: (u32, u32), pieces: impl IntoIterator<Item = (u64, Option<u64>)>) -> String {
    let mut merged: Vec<(u64, Option<u64>)> = Vec::new();
    for (len, at) in pieces.into_iter().filter(|piece| piece.0 > 0) {
        match merged.last_mut() {
            Some((before, start)) if start.map(|start| start + *before) == at => *before += len,
            _ => merged.push((len, at)),
        }
    }
    let (mut text, mut from) = (String::new(), 0);
    for (len, at) in merged {
        let (start, sectors) = (from * SECTORS, len * SECTORS);
        let _ = match at {
            Some(at) => writeln!(text, "{start} {sectors} linear {}:{} {}", lun.0, lun.1, at * SECTORS),
            None => writeln!(text, "{start} {sectors} error"),
        };
        from += len;
    }
    text
}

/// Why the flushes of a device with this table are slow; `None`: they are not.
pub fn slow_flushes(lun: (u32, u32), table: &str) -> Option<String> {
    let pieces = table.lines().filter(|line| line.contains(" linear ")).count();
    // the kernel drops flushes to a LUN without a volatile cache
    let cache = text(Path::new(&format!("/sys/dev/block/{}:{}/queue/write_cache", lun.0, lun.1))).unwrap_or_default();
    let kernel = rustix::system::uname().release().to_string_lossy().into_owned();
    multiplies_flushes(pieces, &cache, &kernel).then(|| {
        format!(
            "each flush of its guest is sent {pieces} times to the LUN, once for each piece of the disk, because this kernel ({kernel}) is older than \
             6.11 and the LUN has a volatile write cache; switch that cache off, or give QEMU the file itself"
        )
    })
}

fn multiplies_flushes(pieces: usize, cache: &str, kernel: &str) -> bool {
    let mut numbers = kernel.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
    let is_old = numbers.next().zip(numbers.next()).is_some_and(|version| version < ONE_FLUSH);
    pieces > FEW_PIECES && cache == "write back" && is_old
}

/// A device of device-mapper. Dropping this value changes nothing. It is found by its uuid: an administrator can change its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MappedDevice {
    name: String,
    uuid: String,
}

impl MappedDevice {
    /// For a device that does not exist yet. `id` is never used again on this machine.
    pub fn new(name: String, id: &str) -> Self {
        Self { name, uuid: format!("{PREFIX}{id}") }
    }

    /// Creates the device with this table.
    ///
    /// # Errors
    /// The name exists, or a program uses the LUN exclusively. After an error the device may exist: call [`Self::stop`].
    pub fn create(&self, table: &str) -> Result<(), String> {
        dmsetup(&["create", &self.name, "--uuid", &self.uuid], table)?;
        let begun = Instant::now();
        while !self.has_node() && begun.elapsed() < UDEV_TIME {
            std::thread::sleep(Duration::from_millis(5));
        }
        if !self.has_node() {
            dmsetup(&["mknodes", &self.name], "")?;
        }
        if self.has_node() { Ok(()) } else { Err(format!("{} is not the new device", self.path().display())) }
    }

    /// Whether its path leads to it, and not to an older device with the same name.
    fn has_node(&self) -> bool {
        let number = self.path().metadata().map(|meta| format!("{}:{}", rustix::fs::major(meta.rdev()), rustix::fs::minor(meta.rdev())));
        matches!((self.dir(), number), (Ok(Some(dir)), Ok(number)) if text(&dir.join("dev")).is_ok_and(|text| text == number))
    }

    fn dir(&self) -> io::Result<Option<PathBuf>> {
        Ok(find(|dir| Ok(text(&dir.join("dm/uuid"))? == self.uuid))?.pop())
    }

    /// Its present name, for dmsetup.
    fn present_name(&self) -> Result<String, String> {
        let name = self.dir().and_then(|dir| dir.map(|dir| text(&dir.join("dm/name"))).transpose());
        name.map_err(|e| format!("{SYSFS}: {e}"))?.ok_or_else(|| format!("{} does not exist", self.name))
    }

    /// Whether it is certain that the device does not exist. An administrator may have removed it.
    pub fn is_gone(&self) -> bool {
        matches!(self.dir(), Ok(None))
    }

    /// Whether its requests wait.
    pub fn is_suspended(&self) -> bool {
        matches!(self.dir(), Ok(Some(dir)) if text(&dir.join("dm/suspended")).is_ok_and(|text| text == "1"))
    }

    /// Makes all requests fail, or removes the device. Succeeds also if it does not exist.
    ///
    /// # Errors
    /// Requests are still in flight.
    pub fn stop(&self) -> Result<(), String> {
        // a device without a table cannot be wiped
        self.fail().or_else(|e| if self.remove().is_ok() || self.is_gone() { Ok(()) } else { Err(e) })
    }

    /// The device node.
    pub fn path(&self) -> PathBuf {
        Path::new("/dev/mapper").join(&self.name)
    }

    /// Waits for the requests in flight, and keeps new ones waiting until [`Self::resume`].
    ///
    /// # Errors
    /// The requests do not end in time; then the device continues as before, or stops later.
    pub fn suspend(&self) -> Result<(), String> {
        dmsetup(&["suspend", "--nolockfs", &self.present_name()?], "")
    }

    /// Continues after [`Self::suspend`], with a new table if there is one.
    ///
    /// # Errors
    /// The kernel rejects the table.
    pub fn resume(&self, table: Option<&str>) -> Result<(), String> {
        let name = self.present_name()?;
        if let Some(table) = table {
            dmsetup(&["load", &name], table)?;
        }
        dmsetup(&["resume", &name], "")
    }

    /// Makes all requests fail from now on, also those that wait. The device then uses the LUN no more.
    ///
    /// # Errors
    /// Requests are still in flight.
    pub fn fail(&self) -> Result<(), String> {
        dmsetup(&["wipe_table", "--nolockfs", &self.present_name()?], "")
    }

    /// Whether a program has it open. `false` also if it does not exist.
    ///
    /// # Errors
    /// The kernel does not tell.
    pub fn is_open(&self) -> io::Result<bool> {
        // struct dm_ioctl: version, size, start of data, number of targets, open count; the uuid starts at byte 176
        let mut status = [0u32; 78];
        (status[0], status[3]) = (4, size_of_val(&status) as u32);
        for (word, part) in status[44..].iter_mut().zip(self.uuid.as_bytes().chunks(4)) {
            let mut bytes = [0; 4];
            bytes[..part.len()].copy_from_slice(part);
            *word = u32::from_ne_bytes(bytes);
        }
        let control = std::fs::File::options().read(true).write(true).open("/dev/mapper/control")?;
        // SAFETY: the kernel writes only into `status`, which has the size of the struct that this command takes.
        let answer = unsafe { libc::ioctl(control.as_raw_fd(), DEV_STATUS, status.as_mut_ptr()) };
        match io::Error::last_os_error() {
            _ if answer >= 0 => Ok(status[6] > 0),
            e if e.raw_os_error() == Some(libc::ENXIO) => Ok(false),
            e => Err(e),
        }
    }

    /// Removes the device.
    ///
    /// # Errors
    /// A program has it open.
    pub fn remove(&self) -> Result<(), String> {
        dmsetup(&["remove", &self.present_name()?], "")
    }

    /// Removes the device when no program has it open any more.
    ///
    /// # Errors
    /// The device does not exist.
    pub fn remove_when_closed(&self) -> Result<(), String> {
        dmsetup(&["remove", "--deferred", &self.present_name()?], "")
    }

    /// Number of writes and discards since the device exists.
    pub fn writes(&self) -> u64 {
        let stat = self.dir().ok().flatten().and_then(|dir| text(&dir.join("stat")).ok()).unwrap_or_default();
        let field = |n| stat.split_whitespace().nth(n).and_then(|count| count.parse::<u64>().ok()).unwrap_or(0);
        field(4) + field(11)
    }
}

/// The uuid of the device with this name, without [`PREFIX`]. An empty text: it is none of this module. `None`: there is no such device.
///
/// # Errors
/// The devices cannot be listed.
pub fn id_of(name: &str) -> io::Result<Option<String>> {
    let Some(dir) = find(|dir| Ok(text(&dir.join("dm/name"))? == name))?.pop() else { return Ok(None) };
    Ok(Some(text(&dir.join("dm/uuid"))?.strip_prefix(PREFIX).unwrap_or_default().to_owned()))
}

/// The devices whose uuid starts with [`PREFIX`] and `id`.
///
/// # Errors
/// The devices cannot be listed.
pub fn with_id(id: &str) -> io::Result<Vec<MappedDevice>> {
    devices(&find(|dir| Ok(text(&dir.join("dm/uuid"))?.starts_with(&format!("{PREFIX}{id}"))))?)
}

/// The devices of this module that use the LUN with this device number.
pub(crate) fn over(number: u64) -> io::Result<Vec<MappedDevice>> {
    let number = format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
    let uses = |dir: &Path| -> io::Result<bool> {
        let parts = if_exists(entries(&dir.join("slaves")))?;
        let numbers: io::Result<Vec<_>> = parts.iter().map(|part| text(&part.join("dev"))).collect();
        Ok(numbers?.contains(&number))
    };
    devices(&find(|dir| Ok(text(&dir.join("dm/uuid"))?.starts_with(PREFIX) && uses(dir)?))?)
}

/// Ends the devices over the LUN with this device number that a process has left. None of their requests reaches the LUN afterwards.
///
/// # Errors
/// Requests are still in flight.
pub(crate) fn stop_devices(number: u64) -> Result<(), String> {
    let mut result = Ok(());
    for device in over(number).map_err(|e| format!("{SYSFS}: {e}"))? {
        let path = device.path();
        if let Err(e) = device.stop() {
            result = Err(format!("an earlier luna has left {}, which cannot be stopped: {e}", path.display()));
            continue;
        }
        tracing::warn!(device = %path.display(), "stopped a disk that an earlier luna had attached; its guest gets errors now");
        if let Err(e) = device.remove().or_else(|_| device.remove_when_closed()) {
            tracing::debug!(device = %path.display(), error = e, "cannot remove it");
        }
    }
    result
}

fn find(which: impl Fn(&Path) -> io::Result<bool>) -> io::Result<Vec<PathBuf>> {
    let checked = entries(Path::new(SYSFS))?.into_iter().map(|dir| Ok(which(&dir)?.then_some(dir)));
    checked.filter_map(io::Result::transpose).collect()
}

fn devices(dirs: &[PathBuf]) -> io::Result<Vec<MappedDevice>> {
    dirs.iter().map(|dir| Ok(MappedDevice { name: text(&dir.join("dm/name"))?, uuid: text(&dir.join("dm/uuid"))? })).collect()
}

fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    std::fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path())).collect()
}

/// The text of a file in /sys. Empty if there is no such file, for example because the device has just been removed.
///
/// # Errors
/// The file could not be read, for example without memory. This must not look like a device that does not exist.
fn text(path: &Path) -> io::Result<String> {
    Ok(if_exists(std::fs::read_to_string(path))?.trim_end().to_owned())
}

fn if_exists<T: Default>(result: io::Result<T>) -> io::Result<T> {
    result.or_else(|e| match e.raw_os_error() {
        Some(libc::ENOENT | libc::ENOTDIR | libc::ENODEV | libc::ENXIO | libc::EINVAL) => Ok(T::default()),
        _ => Err(e),
    })
}

/// Runs dmsetup with `input`. It does not wait for udev, which may hang. If udev does not run, dmsetup creates and removes the device nodes.
fn dmsetup(args: &[&str], input: &str) -> Result<(), String> {
    let mut command = Command::new("dmsetup");
    command.arg("--noudevsync").args(args).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    // a daemon that mount(8) has started may have a PATH without it
    command.env("PATH", "/usr/sbin:/sbin:/usr/bin:/bin:/usr/local/sbin");
    if !Path::new("/run/udev/control").exists() {
        command.env("DM_DISABLE_UDEV", "1");
    }
    let mut child = command.spawn().map_err(|e| match e.kind() {
        std::io::ErrorKind::NotFound => "the program dmsetup is missing; install the package dmsetup (or device-mapper)".to_owned(),
        _ => format!("cannot run dmsetup: {e}"),
    })?;
    if let Some(mut stdin) = child.stdin.take() {
        // if dmsetup has ended already, its message says why
        let _ = stdin.write_all(input.as_bytes());
    }
    let begun = Instant::now();
    loop {
        match child.try_wait() {
            Ok(Some(status)) if status.success() => return Ok(()),
            Ok(Some(status)) => return Err(message(&mut child).unwrap_or_else(|| format!("dmsetup {}: {status}", args[0]))),
            Ok(None) if begun.elapsed() < LIMIT => std::thread::sleep(Duration::from_millis(1)),
            Ok(None) => {
                let _ = child.kill();
                // a process that waits for the LUN may not end yet
                let _ = std::thread::Builder::new().name("luna-dmsetup".into()).spawn(move || drop(child.wait()));
                return Err(format!("dmsetup {} did not end within {} s; requests to the LUN may be in flight", args[0], LIMIT.as_secs()));
            }
            Err(e) => return Err(format!("dmsetup: {e}")),
        }
    }
}

/// What the program has printed, on one line.
fn message(child: &mut Child) -> Option<String> {
    let mut text = String::new();
    child.stderr.take()?.read_to_string(&mut text).ok()?;
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("Command failed")).collect();
    (!lines.is_empty()).then(|| lines.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_maps_each_piece_and_merges_neighbours() {
        let pieces = [(2, Some(100)), (3, Some(102)), (0, Some(7)), (1, None), (4, None), (1, Some(50)), (1, Some(52))];
        let wanted = "0 40 linear 253:7 800\n40 40 error\n80 8 linear 253:7 400\n88 8 linear 253:7 416\n";
        assert_eq!(table((253, 7), pieces), wanted);
        assert_eq!(table((8, 0), []), "");
    }

    #[test]
    fn flushes_are_slow_with_many_pieces_on_a_volatile_cache_and_an_old_kernel() {
        for (pieces, cache, kernel, is_slow) in [
            (17, "write back", "6.1.0-28-amd64", true),
            (500, "write back", "6.8.0-49-generic", true),
            (500, "write back", "5.15", true),
            (16, "write back", "6.1.0-28-amd64", false),
            (500, "write through", "6.1.0-28-amd64", false),
            (500, "write back", "6.11.2", false),
            (500, "write back", "6.12.9-amd64", false),
            (500, "write back", "10.0.1", false),
            (500, "write back", "", false),
        ] {
            assert_eq!(multiplies_flushes(pieces, cache, kernel), is_slow, "{pieces} {cache} {kernel}");
        }
    }
}
