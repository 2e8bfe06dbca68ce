//! Passthrough commands, which bypass the block layer to reach a SCSI disk or an NVMe namespace.

use linux_raw_sys::ioctl::{NVME_IOCTL_ID, NVME_IOCTL_IO_CMD};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

// From `scsi/sg.h`, which neither libc nor linux-raw-sys covers.
const SG_IO: libc::Ioctl = 0x2285;
const SG_DXFER_FROM_DEV: i32 = -3;
const SCSI_TIMEOUT_MS: u32 = 10_000;
/// Each pending unit attention, such as a reset or a lost registration, fails one command on its path.
const MAX_SCSI_ATTEMPTS: usize = 8;
const UNIT_ATTENTION: u8 = 6;

/// The ID of an NVMe namespace, or `None` for other devices.
pub(crate) fn nvme_namespace(disk: &File) -> Option<u32> {
    // SAFETY: the descriptor is open for the whole call, and this request has no argument.
    let result = unsafe { libc::ioctl(disk.as_raw_fd(), NVME_IOCTL_ID as libc::Ioctl) };
    u32::try_from(result).ok().filter(|number| *number > 0)
}

/// `struct nvme_passthru_cmd` of `linux/nvme_ioctl.h`.
#[repr(C)]
#[derive(Default)]
pub(crate) struct NvmeCommand {
    /// Command dword 0, which the kernel splits into `opcode` (the low byte), `flags` and `rsvd1`.
    cdw0: u32,
    nsid: u32,
    cdw2_3: [u32; 2],
    metadata: u64,
    addr: u64,
    metadata_len: u32,
    data_len: u32,
    cdw10_11: [u32; 2],
    cdw12_15: [u32; 4],
    timeout_ms: u32,
    result: u32,
}

// The ioctl number encodes the size of the struct that the kernel accesses.
const _: () = assert!(size_of::<NvmeCommand>() == ((NVME_IOCTL_IO_CMD >> 16) & 0x1fff) as usize);

impl NvmeCommand {
    pub(crate) fn new(opcode: u32, cdw10_11: [u32; 2]) -> Self {
        Self { cdw0: opcode, cdw10_11, ..Self::default() }
    }

    /// Sends the command to a namespace, with `data` as its input or output buffer. Returns the NVMe status.
    pub(crate) fn send(mut self, disk: &File, data: &mut [u8]) -> io::Result<u32> {
        self.nsid = nvme_namespace(disk).ok_or(io::ErrorKind::Unsupported)?;
        self.addr = data.as_mut_ptr() as u64;
        self.data_len = u32::try_from(data.len()).map_err(io::Error::other)?;
        // SAFETY: the descriptor is open for the whole call. The kernel reads and writes the live command, whose size is in the request number.
        // It reads or writes only the bytes of `data`, which is borrowed for the call. It keeps no reference to them.
        let result = unsafe { libc::ioctl(disk.as_raw_fd(), NVME_IOCTL_IO_CMD as libc::Ioctl, std::ptr::from_mut(&mut self)) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as u32) }
    }
}

/// `struct sg_io_hdr` of `scsi/sg.h`.
#[repr(C)]
#[derive(Default)]
struct SgIoHdr {
    interface_id: i32,
    dxfer_direction: i32,
    cmd_len: u8,
    mx_sb_len: u8,
    iovec_count: u16,
    dxfer_len: u32,
    dxferp: usize,
    cmdp: usize,
    sbp: usize,
    timeout: u32,
    flags: u32,
    pack_id: i32,
    usr_ptr: usize,
    status: u8,
    masked_status: u8,
    msg_status: u8,
    sb_len_wr: u8,
    host_status: u16,
    driver_status: u16,
    resid: i32,
    duration: u32,
    info: u32,
}

/// Sends a SCSI command that returns data.
pub(crate) fn scsi_read(disk: &File, command: &[u8], reply: &mut [u8]) -> io::Result<()> {
    for _ in 0..MAX_SCSI_ATTEMPTS {
        let mut sense = [0_u8; 32];
        let mut request = SgIoHdr {
            interface_id: i32::from(b'S'),
            dxfer_direction: SG_DXFER_FROM_DEV,
            cmd_len: u8::try_from(command.len()).map_err(io::Error::other)?,
            mx_sb_len: sense.len() as u8,
            dxfer_len: u32::try_from(reply.len()).map_err(io::Error::other)?,
            dxferp: reply.as_mut_ptr() as usize,
            cmdp: command.as_ptr() as usize,
            sbp: sense.as_mut_ptr() as usize,
            timeout: SCSI_TIMEOUT_MS,
            ..SgIoHdr::default()
        };
        // SAFETY: the kernel reads and writes the live request, which has the layout of sg_io_hdr. It reads `command`, and writes to `reply` and
        // `sense`, each within the length in the request. All of them outlive the call, and the kernel keeps no reference to them.
        if unsafe { libc::ioctl(disk.as_raw_fd(), SG_IO, std::ptr::from_mut(&mut request)) } < 0 {
            return Err(io::Error::last_os_error());
        }
        // The sense key is in byte 1 of descriptor-format sense data (0x72, 0x73), and in byte 2 of the fixed format.
        let key = if sense[0] & 0x7e == 0x72 { sense[1] } else { sense[2] } & 0xf;
        match (request.status, request.host_status) {
            (0, 0) => return Ok(()),
            _ if key == UNIT_ATTENTION => {}
            (status, host) => {
                return Err(io::Error::other(format!(
                    "the LUN rejected the command (status {status}, sense key {key}, host status {host})"
                )));
            }
        }
    }
    Err(io::Error::other("the LUN keeps reporting unit attentions"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_have_the_size_that_the_kernel_expects() {
        assert_eq!(size_of::<NvmeCommand>(), 72, "as in linux/nvme_ioctl.h");
        assert_eq!(size_of::<SgIoHdr>(), if size_of::<usize>() == 8 { 88 } else { 64 }, "as in scsi/sg.h");
    }
}
