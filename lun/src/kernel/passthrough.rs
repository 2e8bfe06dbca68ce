//! Passthrough commands, which bypass the block layer to reach a SCSI disk or an NVMe namespace.

use linux_raw_sys::ioctl::{NVME_IOCTL_ADMIN_CMD, NVME_IOCTL_ID, NVME_IOCTL_IO_CMD};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

// From `scsi/sg.h`, which neither libc nor linux-raw-sys covers.
const SG_IO: libc::Ioctl = 0x2285;
const SG_DXFER_TO_DEV: i32 = -2;
const SG_DXFER_FROM_DEV: i32 = -3;
/// The same as the kernel's default for I/O. After a shorter timeout, its error handler would reset the paths of an array that is only slow.
const SCSI_TIMEOUT_MS: u32 = 30_000;
/// Each pending unit attention, such as a reset or a lost registration, fails one command on its path.
const MAX_SCSI_ATTEMPTS: usize = 8;
const ILLEGAL_REQUEST: u8 = 5;
const UNIT_ATTENTION: u8 = 6;
/// The additional sense codes for an invalid operation code, an invalid field in the CDB and an invalid field in the parameter list.
const ASC_NOT_IMPLEMENTED: [u8; 3] = [0x20, 0x24, 0x26];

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
    pub(crate) fn send(self, disk: &File, data: &mut [u8]) -> io::Result<u32> {
        self.submit(disk, NVME_IOCTL_IO_CMD, data)
    }

    /// Like [`Self::send`], for an admin command about the namespace.
    pub(crate) fn send_admin(self, disk: &File, data: &mut [u8]) -> io::Result<u32> {
        self.submit(disk, NVME_IOCTL_ADMIN_CMD, data)
    }

    fn submit(mut self, disk: &File, request: u32, data: &mut [u8]) -> io::Result<u32> {
        self.nsid = nvme_namespace(disk).ok_or(io::ErrorKind::Unsupported)?;
        self.addr = data.as_mut_ptr() as u64;
        self.data_len = u32::try_from(data.len()).map_err(io::Error::other)?;
        // SAFETY: the descriptor is open for the whole call. The kernel reads and writes the live command, whose size is in the request number.
        // It reads or writes only the bytes of `data`, which is borrowed for the call. It keeps no reference to them.
        let result = unsafe { libc::ioctl(disk.as_raw_fd(), request as libc::Ioctl, std::ptr::from_mut(&mut self)) };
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

/// How a SCSI command has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ScsiStatus {
    /// The status byte of the target.
    pub(crate) status: u8,
    /// Not 0 if the transport has failed.
    pub(crate) host_status: u16,
    sense_key: u8,
    additional_sense_code: u8,
}

impl ScsiStatus {
    fn new(status: u8, host_status: u16, sense: &[u8; 32]) -> Self {
        let is_descriptor_format = sense[0] & 0x7e == 0x72;
        let sense_key = if is_descriptor_format { sense[1] } else { sense[2] } & 0xf;
        let additional_sense_code = if is_descriptor_format { sense[2] } else { sense[12] };
        Self { status, host_status, sense_key, additional_sense_code }
    }

    /// Whether the target says that it does not implement the command. Any other failure may be temporary, even another ILLEGAL REQUEST:
    /// that is also the reply of a LUN that is unmapped for a moment, or has no room for another registration.
    pub(crate) fn is_unsupported(self) -> bool {
        self.sense_key == ILLEGAL_REQUEST && ASC_NOT_IMPLEMENTED.contains(&self.additional_sense_code)
    }

    fn into_result(self) -> io::Result<()> {
        let Self { status, host_status, sense_key, additional_sense_code } = self;
        if self.is_unsupported() {
            return Err(io::Error::new(io::ErrorKind::Unsupported, "the LUN does not implement the command"));
        }
        if status == 0 && host_status == 0 {
            return Ok(());
        }
        let details = format!("status {status}, sense key {sense_key}, ASC 0x{additional_sense_code:02x}, host status {host_status}");
        Err(io::Error::other(format!("the LUN rejected the command ({details})")))
    }
}

/// Sends a SCSI command that returns data. The error has the kind `Unsupported` if the target does not implement the command.
pub(crate) fn scsi_read(disk: &File, command: &[u8], reply: &mut [u8]) -> io::Result<()> {
    scsi_command(disk, command, SG_DXFER_FROM_DEV, reply)?.into_result()
}

/// Sends a SCSI command with a parameter list.
pub(crate) fn scsi_write(disk: &File, command: &[u8], parameters: &mut [u8]) -> io::Result<ScsiStatus> {
    scsi_command(disk, command, SG_DXFER_TO_DEV, parameters)
}

fn scsi_command(disk: &File, command: &[u8], direction: i32, data: &mut [u8]) -> io::Result<ScsiStatus> {
    for _ in 0..MAX_SCSI_ATTEMPTS {
        let mut sense = [0_u8; 32];
        let mut request = SgIoHdr {
            interface_id: i32::from(b'S'),
            dxfer_direction: direction,
            cmd_len: u8::try_from(command.len()).map_err(io::Error::other)?,
            mx_sb_len: sense.len() as u8,
            dxfer_len: u32::try_from(data.len()).map_err(io::Error::other)?,
            dxferp: data.as_mut_ptr() as usize,
            cmdp: command.as_ptr() as usize,
            sbp: sense.as_mut_ptr() as usize,
            timeout: SCSI_TIMEOUT_MS,
            ..SgIoHdr::default()
        };
        // SAFETY: the kernel reads and writes the live request, which has the layout of sg_io_hdr. It reads `command`, and accesses `data` and
        // `sense`, each within the length in the request. All of them outlive the call, and the kernel keeps no reference to them.
        if unsafe { libc::ioctl(disk.as_raw_fd(), SG_IO, std::ptr::from_mut(&mut request)) } < 0 {
            return Err(io::Error::last_os_error());
        }
        let status = ScsiStatus::new(request.status, request.host_status, &sense);
        if status.sense_key != UNIT_ATTENTION {
            return Ok(status);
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

    #[test]
    fn only_an_unknown_command_counts_as_unsupported() {
        const NOT_READY: u8 = 2;
        for (key, code, is_unsupported) in [(ILLEGAL_REQUEST, 0x20, true), (ILLEGAL_REQUEST, 0x55, false), (NOT_READY, 0x04, false)] {
            let mut fixed = [0; 32];
            fixed[..3].copy_from_slice(&[0x70, 0, key]);
            fixed[12] = code;
            let mut descriptor = [0; 32];
            descriptor[..3].copy_from_slice(&[0x72, key, code]);
            for sense in [fixed, descriptor] {
                let error = ScsiStatus::new(2, 0, &sense).into_result().expect_err("CHECK CONDITION");
                assert_eq!(error.kind() == io::ErrorKind::Unsupported, is_unsupported, "{sense:x?}");
            }
        }
    }
}
