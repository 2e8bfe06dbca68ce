//! Commands that go past the block layer, to a SCSI disk or an NVMe namespace.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

/// `NVME_IOCTL_ID`, `_IO('N', 0x40)`.
const NVME_ID: libc::Ioctl = 0x4e40;
/// `NVME_IOCTL_IO_CMD`, `_IOWR('N', 0x43, struct nvme_passthru_cmd)`.
const NVME_IO_COMMAND: u32 = 3 << 30 | (size_of::<NvmeCommand>() as u32) << 16 | 0x4e43;
const SG_IO: libc::Ioctl = 0x2285;
const FROM_DEVICE: i32 = -3;
const SCSI_TIME_MS: u32 = 10_000;
/// A path reports each event (a reset, a lost registration) in place of the answer to one command.
const SCSI_TRIES: usize = 8;
const UNIT_ATTENTION: u8 = 6;

/// The number of an NVMe namespace; `None` for other disks.
pub(crate) fn nvme_namespace(disk: &File) -> Option<u32> {
    // SAFETY: the descriptor is open for the whole call, and this request has no argument.
    let answer = unsafe { libc::ioctl(disk.as_raw_fd(), NVME_ID) };
    u32::try_from(answer).ok().filter(|number| *number > 0)
}

/// `struct nvme_passthru_cmd` of `linux/nvme_ioctl.h`.
#[repr(C)]
#[derive(Default)]
pub(crate) struct NvmeCommand {
    /// The lowest byte is the opcode.
    opcode: u32,
    namespace: u32,
    words_2_3: [u32; 2],
    metadata: u64,
    data: u64,
    metadata_bytes: u32,
    data_bytes: u32,
    words_10_11: [u32; 2],
    words_12_15: [u32; 4],
    timeout_ms: u32,
    result: u32,
}

impl NvmeCommand {
    pub(crate) fn new(opcode: u32, words_10_11: [u32; 2]) -> Self {
        Self { opcode, words_10_11, ..Self::default() }
    }

    /// Sends the command to a namespace, with `data` or for it. Returns its status.
    pub(crate) fn send(mut self, disk: &File, data: &mut [u8]) -> io::Result<u32> {
        self.namespace = nvme_namespace(disk).ok_or(io::ErrorKind::Unsupported)?;
        (self.data, self.data_bytes) = (data.as_mut_ptr() as u64, u32::try_from(data.len()).map_err(io::Error::other)?);
        // SAFETY: the descriptor is open for the whole call. The kernel reads and writes the live command, whose size is in the request number.
        // It reads or writes only the bytes of `data`, which the caller has inherited for the call. It keeps no reference to them.
        let answer = unsafe { libc::ioctl(disk.as_raw_fd(), NVME_IO_COMMAND as libc::Ioctl, std::ptr::from_mut(&mut self)) };
        if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(answer as u32) }
    }
}

/// `struct sg_io_hdr` of `scsi/sg.h`.
#[repr(C)]
#[derive(Default)]
struct ScsiCommand {
    interface: i32,
    direction: i32,
    command_bytes: u8,
    sense_bytes: u8,
    vectors: u16,
    data_bytes: u32,
    data: usize,
    command: usize,
    sense: usize,
    timeout_ms: u32,
    flags: u32,
    id: i32,
    user: usize,
    status: u8,
    other_status: [u8; 3],
    host_status: u16,
    driver_status: u16,
    rest: i32,
    duration_ms: u32,
    info: u32,
}

/// Sends a SCSI command that returns data.
pub(crate) fn scsi_read(disk: &File, command: &[u8], reply: &mut [u8]) -> io::Result<()> {
    for _ in 0..SCSI_TRIES {
        let mut sense = [0_u8; 32];
        let mut request = ScsiCommand {
            interface: i32::from(b'S'),
            direction: FROM_DEVICE,
            command_bytes: u8::try_from(command.len()).map_err(io::Error::other)?,
            sense_bytes: sense.len() as u8,
            data_bytes: u32::try_from(reply.len()).map_err(io::Error::other)?,
            data: reply.as_mut_ptr() as usize,
            command: command.as_ptr() as usize,
            sense: sense.as_mut_ptr() as usize,
            timeout_ms: SCSI_TIME_MS,
            ..ScsiCommand::default()
        };
        // SAFETY: the kernel reads and writes the live request, which has the layout of sg_io_hdr. It reads `command`, and writes to `reply` and
        // `sense`, each within the length in the request. All of them outlive the call, and the kernel keeps no reference to them.
        if unsafe { libc::ioctl(disk.as_raw_fd(), SG_IO, std::ptr::from_mut(&mut request)) } < 0 {
            return Err(io::Error::last_os_error());
        }
        // sense data has two formats
        let key = if sense[0] & 0x7e == 0x72 { sense[1] } else { sense[2] } & 0xf;
        match (request.status, request.host_status) {
            (0, 0) => return Ok(()),
            _ if key == UNIT_ATTENTION => {}
            (status, host) => {
                return Err(io::Error::other(format!("the disk refuses the command (status {status}, sense key {key}, adapter {host})")));
            }
        }
    }
    Err(io::Error::other("the disk reports one event after the other"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_have_the_size_that_the_kernel_expects() {
        assert_eq!(size_of::<NvmeCommand>(), 72, "as in linux/nvme_ioctl.h");
        assert_eq!(size_of::<ScsiCommand>(), if size_of::<usize>() == 8 { 88 } else { 64 }, "as in scsi/sg.h");
    }
}
