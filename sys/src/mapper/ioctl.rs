//! The device-mapper ioctl interface (`linux/dm-ioctl.h`).
//!
//! Activating a table waits for the I/O in flight, without a timeout. While all paths are down, that I/O never completes.

use super::table::{Number, Target, split_number};
use linux_raw_sys::ioctl::{DM_LIST_DEVICES, DM_TABLE_LOAD, DM_TARGET_MSG};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::OnceLock;
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

const CONTROL: &str = "/dev/mapper/control";

// linux-raw-sys has the ioctl numbers of this header, but not its flags and structs.
pub(super) const DM_READONLY_FLAG: u32 = 1 << 0;
pub(super) const DM_SUSPEND_FLAG: u32 = 1 << 1;
pub(super) const DM_STATUS_TABLE_FLAG: u32 = 1 << 4;
pub(super) const DM_INACTIVE_PRESENT_FLAG: u32 = 1 << 6;
/// Do not freeze a file system on the device. Freezing would write to it.
pub(super) const DM_SKIP_LOCKFS_FLAG: u32 = 1 << 10;
pub(super) const DM_DEFERRED_REMOVE: u32 = 1 << 17;
const DM_NAME_LEN: usize = 128;
const DM_UUID_LEN: usize = 129;
const DM_MAX_TYPE_NAME: usize = 16;
/// Enough for a linear target with its parameters, so that the buffer of a large table need not grow.
const USUAL_TARGET_BYTES: usize = 64;

// The udev flags of `libdevmapper.h`. They are passed in the upper half of `event_nr`.
const DM_UDEV_FLAGS_SHIFT: u32 = 16;
const DM_UDEV_DISABLE_SUBSYSTEM_RULES_FLAG: u32 = 0x02;
const DM_UDEV_DISABLE_DISK_RULES_FLAG: u32 = 0x04;
const DM_UDEV_DISABLE_OTHER_RULES_FLAG: u32 = 0x08;
const DM_UDEV_PRIMARY_SOURCE_FLAG: u32 = 0x40;
/// Tells the udev rules that the event comes from the device's owner, and that they must not probe the device's content.
pub(super) const UDEV_NO_SCAN: u32 = (DM_UDEV_PRIMARY_SOURCE_FLAG
    | DM_UDEV_DISABLE_SUBSYSTEM_RULES_FLAG
    | DM_UDEV_DISABLE_DISK_RULES_FLAG
    | DM_UDEV_DISABLE_OTHER_RULES_FLAG)
    << DM_UDEV_FLAGS_SHIFT;

/// `struct dm_ioctl`, the header of both a request and its reply.
#[derive(Clone, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(super) struct DmIoctl {
    version: [u32; 3],
    data_size: u32,
    data_start: u32,
    target_count: u32,
    pub(super) open_count: i32,
    pub(super) flags: u32,
    event_nr: u32,
    padding: u32,
    dev: u64,
    name: [u8; DM_NAME_LEN],
    uuid: [u8; DM_UUID_LEN],
    data: [u8; 7],
}

/// `struct dm_target_spec`. The target's parameters follow it as a C string.
#[derive(IntoBytes, Immutable)]
#[repr(C)]
struct DmTargetSpec {
    sector_start: u64,
    length: u64,
    status: i32,
    /// The distance from this struct to the next one, in bytes.
    next: u32,
    target_type: [u8; DM_MAX_TYPE_NAME],
}

// The first size is also encoded in every ioctl number.
const _: () = assert!(size_of::<DmIoctl>() == 0x138 && size_of::<DmTargetSpec>() == 40);

/// An entry in the reply to `DM_LIST_DEVICES`.
pub(super) struct ListedDevice {
    pub(super) number: Number,
    pub(super) name: String,
}

impl DmIoctl {
    /// Only `DM_DEV_CREATE` takes both a name and a UUID. Other commands identify the device by one of them, and the other is empty.
    pub(super) fn new(name: &str, uuid: &str) -> Self {
        Self { version: [4, 0, 0], name: to_c_string(name), uuid: to_c_string(uuid), ..Self::new_zeroed() }
    }

    pub(super) fn by_number((major, minor): Number) -> Self {
        Self { dev: rustix::fs::makedev(major, minor), ..Self::new("", "") }
    }

    pub(super) fn with_flags(self, flags: u32, event_nr: u32) -> Self {
        Self { flags, event_nr, ..self }
    }

    pub(super) fn number(&self) -> Number {
        split_number(self.dev)
    }

    pub(super) fn uuid(&self) -> String {
        from_c_string(&self.uuid[..DM_UUID_LEN - 1])
    }

    /// Issues a `DM_*` command that has no payload.
    pub(super) fn call(self, command: u32) -> io::Result<Self> {
        self.call_with(command, &[]).map(|(reply, _)| reply)
    }

    /// Issues a `DM_*` command. Returns the header and the payload as the kernel has left them.
    pub(super) fn call_with(self, command: u32, payload: &[u8]) -> io::Result<(Self, Vec<u8>)> {
        let mut bytes = [self.as_bytes(), payload].concat();
        let reply = self.call_in_place(command, &mut bytes)?;
        Ok((reply, bytes.split_off(size_of::<Self>())))
    }

    /// Issues a `DM_*` command. `bytes` has room for the header, followed by the payload.
    fn call_in_place(mut self, command: u32, bytes: &mut [u8]) -> io::Result<Self> {
        self.data_start = size_of::<Self>() as u32;
        self.data_size = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        bytes[..size_of::<Self>()].copy_from_slice(self.as_bytes());
        // SAFETY: the kernel reads and writes at most `data_size` bytes, which is the length of the buffer.
        if unsafe { libc::ioctl(control()?.as_raw_fd(), command as libc::Ioctl, bytes.as_mut_ptr()) } < 0 {
            return Err(io::Error::last_os_error());
        }
        self.as_mut_bytes().copy_from_slice(&bytes[..size_of::<Self>()]);
        Ok(self)
    }

    /// Loads the device's inactive table. I/O keeps using the active table until the device is resumed.
    pub(super) fn load_table(mut self, targets: impl IntoIterator<Item = Target>) -> io::Result<()> {
        let targets = targets.into_iter();
        let mut bytes = Vec::with_capacity(size_of::<Self>() + targets.size_hint().0 * USUAL_TARGET_BYTES);
        bytes.resize(size_of::<Self>(), 0);
        let mut sector_start = 0;
        for Target { sectors, target_type, params } in targets {
            let size = (size_of::<DmTargetSpec>() + params.len() + 1).next_multiple_of(8);
            let end = bytes.len() + size;
            let spec = DmTargetSpec { sector_start, length: sectors, status: 0, next: size as u32, target_type: to_c_string(target_type) };
            bytes.extend_from_slice(spec.as_bytes());
            bytes.extend_from_slice(params.as_bytes());
            bytes.resize(end, 0);
            sector_start += sectors;
            self.target_count += 1;
        }
        self.call_in_place(DM_TABLE_LOAD, &mut bytes).map(drop)
    }

    /// Sends a message to the target at sector 0 (`struct dm_target_msg`).
    pub(super) fn message(self, text: &str) -> io::Result<()> {
        self.call_with(DM_TARGET_MSG, &[&[0; 8], text.as_bytes(), &[0]].concat()).map(drop)
    }
}

/// Lists all devices, or as many as fit into a reply of 1 MiB.
pub(super) fn list_devices() -> io::Result<Vec<ListedDevice>> {
    let (_, payload) = DmIoctl::new("", "").call_with(DM_LIST_DEVICES, &vec![0; 1 << 20])?;
    let mut devices = Vec::new();
    let mut rest = &payload[..];
    // `struct dm_name_list` is a 64-bit `dev`, a 32-bit `next` and the name, without padding.
    while let Ok(([low, high, next], name)) = <[u32; 3]>::read_from_prefix(rest) {
        let dev = u64::read_from_bytes([low, high].as_bytes()).unwrap_or(0);
        if dev != 0 {
            devices.push(ListedDevice { number: split_number(dev), name: from_c_string(name) });
        }
        rest = if next == 0 { &[] } else { rest.get(next as usize..).unwrap_or_default() };
    }
    Ok(devices)
}

/// Truncates `text` if necessary, so that the last byte is always NUL.
fn to_c_string<const N: usize>(text: &str) -> [u8; N] {
    let mut field = [0; N];
    let len = text.len().min(N - 1);
    field[..len].copy_from_slice(&text.as_bytes()[..len]);
    field
}

fn from_c_string(field: &[u8]) -> String {
    String::from_utf8_lossy(field.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
}

fn control() -> io::Result<&'static File> {
    static OPEN: OnceLock<File> = OnceLock::new();
    if let Some(file) = OPEN.get() {
        return Ok(file);
    }
    let file = File::options().read(true).write(true).open(CONTROL);
    let file = file.map_err(|e| io::Error::new(e.kind(), format!("{CONTROL}: {e}; the kernel needs the module dm_mod")))?;
    Ok(OPEN.get_or_init(|| file))
}

/// Whether the kernel has no device-mapper, even after the attempt to load its module.
pub fn is_missing() -> bool {
    let lacks_driver = |error: io::Error| matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENODEV));
    File::open(CONTROL).is_err_and(lacks_driver) && !std::path::Path::new("/sys/class/misc/device-mapper").exists()
}
