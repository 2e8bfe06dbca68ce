//! Persistent-reservation commands, through the ioctls of `linux/pr.h`.
//!
//! They do not mean the same for SCSI disks and NVMe namespaces (`drivers/nvme/host/pr.c`, `drivers/nvme/target/pr.c`):
//!
//! | command | SCSI | NVMe |
//! |---|---|---|
//! | register in place of any key | "ignore" | with the old key 0: only for a host without a key. With another one: replaces any key |
//! | remove the registration | register the key 0 | many kernels register the key 0 then, so the command goes past them |
//! | reserve again | every registered path may | only the host that holds the reservation may. The others can ask for its type |
//! | a conflict | 0x18 | 0x18, and 0x83 in the lower bits with kernels before 6.5 |
//!
//! Invariant: [`PrOutcome::Done`] means that the device has executed the command. The kernel itself requests that registrations survive a
//! power failure of the array (APTPL).

use crate::kernel::passthrough::{NvmeCommand, nvme_namespace};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

/// `PR_WRITE_EXCLUSIVE_ALL_REGS` (7 in SCSI, 5 in NVMe): registered hosts can write, all hosts can read.
const ALL_REGISTRANTS: u32 = 5;
/// `PR_FL_IGNORE_KEY`: register without knowing the old key.
const IGNORE_KEY: u32 = 1;
/// Any key but 0: an NVMe namespace then replaces the key that is there.
const ANY_KEY: u64 = 1;
/// Maximum retries after events. A path reports an event (a reset, a lost registration) as the status of the next command, and does not
/// execute that command.
const MAX_EVENTS: u32 = 8;
/// An event is reported at once. If the same status takes longer than this, the path has timed out.
const EVENT_TIME: Duration = Duration::from_secs(2);

/// A persistent-reservation command. Key 0 means no key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PrCommand {
    /// Registers the key for this path, in place of any other one.
    Register(u64),
    /// Removes the registration of this path, which has this key.
    Unregister(u64),
    /// Reserves the LUN: only registered paths may write. This path must be registered with the key. May be repeated.
    Reserve(u64),
    /// PREEMPT: removes the second key from all other paths. Requests that came over them continue.
    /// This path must be registered with the first key.
    Preempt(u64, u64),
    /// PREEMPT AND ABORT: the same, and aborts the requests that came over these paths. 0 removes all keys.
    PreemptAndAbort(u64, u64),
}

/// The outcome of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PrOutcome {
    Done,
    /// Reservation conflict: this path is not registered, no path has the key to remove, or the LUN is reserved in another way.
    Conflict,
    /// No path has the key to remove.
    KeyNotFound,
    /// The command did not reach the LUN over this path.
    PathFailed(String),
    /// The device does not support the command.
    Unsupported(String),
}

/// A call of `linux/pr.h`, or an NVMe command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    Register { old: u64, new: u64, ignores_old: bool },
    Reserve(u64),
    Preempt { mine: u64, victim: u64, aborts: bool },
    NvmeUnregister(u64),
}

/// A disk over one path. Tests have one in memory.
pub(super) trait Device {
    /// Executes the call. A result above 0 is the status of the device, or the number that newer kernels use for it.
    fn call(&self, call: Call) -> io::Result<u32>;

    /// The type of the reservation, if this is an NVMe namespace; 0 if it is not reserved.
    fn nvme_reservation(&self) -> Option<u8>;
}

impl PrCommand {
    /// Executes the command over the path `disk`, which is open for writing. Waits for the device.
    pub(super) fn run(self, disk: &dyn Device) -> PrOutcome {
        let send = |call| send(disk, call);
        let register = |old, new| send(Call::Register { old, new, ignores_old: true });
        match self {
            Self::Register(key) => match register(0, key) {
                PrOutcome::Conflict if disk.nvme_reservation().is_some() => register(ANY_KEY, key),
                outcome => outcome,
            },
            Self::Unregister(key) if disk.nvme_reservation().is_some() => send(Call::NvmeUnregister(key)),
            Self::Unregister(_) => register(0, 0),
            Self::Reserve(key) => match send(Call::Reserve(key)) {
                // fails unless this host has the key, and changes nothing
                PrOutcome::Conflict if disk.nvme_reservation().is_some_and(|kind| u32::from(kind) == ALL_REGISTRANTS) => {
                    send(Call::Register { old: key, new: key, ignores_old: false })
                }
                outcome => outcome,
            },
            Self::Preempt(mine, victim) => send(Call::Preempt { mine, victim, aborts: false }),
            Self::PreemptAndAbort(mine, victim) => send(Call::Preempt { mine, victim, aborts: true }),
        }
    }
}

fn send(disk: &dyn Device, call: Call) -> PrOutcome {
    let begun = Instant::now();
    let mut status = disk.call(call);
    for _ in 0..MAX_EVENTS {
        // newer kernels return the same status for a path that timed out
        if !matches!(status, Ok(code) if code & 0xff == 2) || begun.elapsed() > EVENT_TIME {
            break;
        }
        status = disk.call(call);
    }
    match status {
        Ok(code) => decode_status(code),
        Err(error) => match error.raw_os_error() {
            Some(libc::EOPNOTSUPP | libc::ENOTTY | libc::EINVAL | libc::ENOSYS | libc::EPERM) => PrOutcome::Unsupported(error.to_string()),
            Some(libc::EBADE) => PrOutcome::Conflict,
            _ => PrOutcome::PathFailed(error.to_string()),
        },
    }
}

/// The outcome for the result of the ioctl.
fn decode_status(code: u32) -> PrOutcome {
    match code {
        0 => PrOutcome::Done,
        _ if code & 0xff == 0x18 || code & 0x7ff == 0x83 => PrOutcome::Conflict,
        _ if code >= 0x10000 => PrOutcome::PathFailed(format!("the path failed (status 0x{code:x})")),
        _ => PrOutcome::Unsupported(format!("the device refused the command (status 0x{code:x})")),
    }
}

#[repr(C)]
struct Registration {
    old_key: u64,
    new_key: u64,
    flags: u32,
    pad: u32,
}

#[repr(C)]
struct Reservation {
    key: u64,
    kind: u32,
    flags: u32,
}

#[repr(C)]
struct Preemption {
    old_key: u64,
    new_key: u64,
    kind: u32,
    flags: u32,
}

impl Device for File {
    fn call(&self, call: Call) -> io::Result<u32> {
        let kind = ALL_REGISTRANTS;
        match call {
            Call::Register { old, new, ignores_old } => {
                let flags = if ignores_old { IGNORE_KEY } else { 0 };
                ioctl(self, 0xc8, &Registration { old_key: old, new_key: new, flags, pad: 0 })
            }
            Call::Reserve(key) => ioctl(self, 0xc9, &Reservation { key, kind, flags: 0 }),
            Call::Preempt { mine, victim, aborts } => {
                ioctl(self, if aborts { 0xcc } else { 0xcb }, &Preemption { old_key: mine, new_key: victim, kind, flags: 0 })
            }
            Call::NvmeUnregister(key) => {
                let mut keys = [0; 16];
                keys[..8].copy_from_slice(&key.to_le_bytes());
                NvmeCommand::new(RESERVATION_REGISTER, [UNREGISTER, 0]).send(self, &mut keys)
            }
        }
    }

    fn nvme_reservation(&self) -> Option<u8> {
        nvme_namespace(self)?;
        let mut report = [0; 64];
        // The first word is the size in words, minus one. The second one chooses the form of the report: with long host identifiers, or short
        // ones. A controller accepts only one of them.
        let is_read =
            [1, 0].into_iter().any(|form| matches!(NvmeCommand::new(RESERVATION_REPORT, [15, form]).send(self, &mut report), Ok(0)));
        Some(if is_read { report[4] } else { 0 })
    }
}

/// `_IOW('p', number, T)`.
fn ioctl<T>(disk: &File, number: u32, argument: &T) -> io::Result<u32> {
    let request = 1 << 30 | (size_of::<T>() as u32) << 16 | u32::from(b'p') << 8 | number;
    // SAFETY: the descriptor is open for the whole call. The request number says that the kernel reads size_of::<T>() bytes from the
    // pointer, which points at a live T of plain integers without padding; the kernel writes nothing there and keeps no reference to it.
    let answer = unsafe { libc::ioctl(disk.as_raw_fd(), request as libc::Ioctl, std::ptr::from_ref(argument)) };
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(answer as u32) }
}

const RESERVATION_REGISTER: u32 = 0x0d;
const RESERVATION_REPORT: u32 = 0x0e;
/// Action of [`RESERVATION_REGISTER`].
const UNREGISTER: u32 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_codes_of_old_and_new_kernels() {
        assert_eq!(decode_status(0), PrOutcome::Done);
        assert!([0x18, 0x118, 0x4083].map(decode_status).iter().all(|o| *o == PrOutcome::Conflict));
        assert!([0x10000, 0xe0000, 0xf0000].map(decode_status).iter().all(|o| matches!(o, PrOutcome::PathFailed(_))));
        assert!(matches!(decode_status(2), PrOutcome::Unsupported(_)));
    }

    #[test]
    fn other_devices_cannot_be_reserved() {
        let file = File::options().write(true).open("/dev/null").unwrap();
        let abort = PrCommand::PreemptAndAbort(1, 2);
        for command in [PrCommand::Register(1), PrCommand::Unregister(1), PrCommand::Reserve(1), PrCommand::Preempt(1, 2), abort] {
            assert!(matches!(command.run(&file), PrOutcome::Unsupported(_)), "{command:?}");
        }
    }
}
