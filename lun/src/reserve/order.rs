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
//! power failure of the array (APTPL). A registration goes without this, as a passthrough command, only if the LUN has refused it and also
//! reports that it lacks the capability: in SCSI, one such registration turns persistence off for the keys of all hosts.

use crate::kernel::inquiry;
use crate::kernel::passthrough::{self, NvmeCommand, nvme_namespace};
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
    /// The same, but fails if the LUN refuses APTPL.
    RegisterPersistently(u64),
    /// Sends a REGISTER for this key, which no path has, and so changes nothing. Unlike an ioctl, it tells a LUN that does not implement the
    /// command ([`PrOutcome::Unsupported`]) from one that is busy.
    TestRegister(u64),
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
    /// The device has rejected the command. It may be busy, or not support it: the kernel reports most reasons with the same status.
    Refused(String),
    /// The device or the kernel calls the command invalid.
    Unsupported(String),
}

impl PrOutcome {
    /// Why the device has rejected the command, if it has done so with anything but a reservation conflict.
    pub(super) fn refusal(&self) -> Option<&str> {
        match self {
            Self::Refused(why) | Self::Unsupported(why) => Some(why),
            Self::Done | Self::Conflict | Self::KeyNotFound | Self::PathFailed(_) => None,
        }
    }
}

/// A call of `linux/pr.h`, or a passthrough command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    Register { old: u64, new: u64, ignores_old: bool },
    RegisterWithoutAptpl { old: u64, new: u64, ignores_old: bool },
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

    /// Whether the LUN reports that it cannot keep its keys through a power loss. False if it does not reply.
    fn lacks_aptpl(&self) -> bool;
}

impl PrCommand {
    /// Executes the command over the path `disk`. Waits for the device.
    pub(super) fn run(self, disk: &dyn Device) -> PrOutcome {
        let send = |call| send(disk, call);
        let register = |old, new, ignores_old| {
            let outcome = send(Call::Register { old, new, ignores_old });
            if outcome.refusal().is_some() && !matches!(self, Self::RegisterPersistently(_)) && disk.lacks_aptpl() {
                return send(Call::RegisterWithoutAptpl { old, new, ignores_old });
            }
            outcome
        };
        match self {
            Self::Register(key) | Self::RegisterPersistently(key) => match register(0, key, true) {
                PrOutcome::Conflict if disk.nvme_reservation().is_some() => register(ANY_KEY, key, true),
                outcome => outcome,
            },
            Self::TestRegister(key) => send(Call::RegisterWithoutAptpl { old: key, new: key, ignores_old: false }),
            Self::Unregister(key) if disk.nvme_reservation().is_some() => send(Call::NvmeUnregister(key)),
            Self::Unregister(_) => register(0, 0, true),
            Self::Reserve(key) => match send(Call::Reserve(key)) {
                // fails unless this host has the key, and changes nothing
                PrOutcome::Conflict if disk.nvme_reservation().is_some_and(|kind| u32::from(kind) == ALL_REGISTRANTS) => {
                    register(key, key, false)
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
        _ => PrOutcome::Refused(format!("the device refused the command (status 0x{code:x})")),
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
            Call::RegisterWithoutAptpl { old, new, ignores_old } if nvme_namespace(self).is_some() => {
                let mut keys = [old.to_le_bytes(), new.to_le_bytes()].concat();
                let action = if old == 0 { NVME_REGISTER } else { NVME_REPLACE };
                // As in the kernel's own command, but CPTPL is 0: leave the persistence as it is.
                let flags = if ignores_old { NVME_IGNORE_EXISTING_KEY } else { 0 };
                NvmeCommand::new(RESERVATION_REGISTER, [action | flags, 0]).send(self, &mut keys)
            }
            Call::RegisterWithoutAptpl { old, new, ignores_old } => scsi_register(self, old, new, ignores_old),
            Call::Reserve(key) => ioctl(self, 0xc9, &Reservation { key, kind, flags: 0 }),
            Call::Preempt { mine, victim, aborts } => {
                ioctl(self, if aborts { 0xcc } else { 0xcb }, &Preemption { old_key: mine, new_key: victim, kind, flags: 0 })
            }
            Call::NvmeUnregister(key) => {
                let mut keys = [0; 16];
                keys[..8].copy_from_slice(&key.to_le_bytes());
                NvmeCommand::new(RESERVATION_REGISTER, [NVME_UNREGISTER, 0]).send(self, &mut keys)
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

    fn lacks_aptpl(&self) -> bool {
        inquiry::can_persist_keys(self).is_ok_and(|can_persist| !can_persist)
    }
}

/// Sends REGISTER, or REGISTER AND IGNORE EXISTING KEY, without APTPL. The result has the form of the ioctl's in a recent kernel.
fn scsi_register(disk: &File, old: u64, new: u64, ignores_old: bool) -> io::Result<u32> {
    let action = if ignores_old { SCSI_REGISTER_AND_IGNORE_EXISTING_KEY } else { SCSI_REGISTER };
    let mut parameters = [old.to_be_bytes(), new.to_be_bytes(), [0; 8]].concat();
    let command = [PERSISTENT_RESERVE_OUT, action, 0, 0, 0, 0, 0, 0, parameters.len() as u8, 0];
    let result = passthrough::scsi_write(disk, &command, &mut parameters)?;
    if result.is_unsupported() {
        return Err(io::Error::from_raw_os_error(libc::EOPNOTSUPP));
    }
    Ok(u32::from(result.host_status) << 16 | u32::from(result.status))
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
// The actions and a flag of Reservation Register.
const NVME_REGISTER: u32 = 0;
const NVME_UNREGISTER: u32 = 1;
const NVME_REPLACE: u32 = 2;
const NVME_IGNORE_EXISTING_KEY: u32 = 1 << 3;

const PERSISTENT_RESERVE_OUT: u8 = 0x5f;
const SCSI_REGISTER: u8 = 0;
const SCSI_REGISTER_AND_IGNORE_EXISTING_KEY: u8 = 6;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_codes_of_old_and_new_kernels() {
        assert_eq!(decode_status(0), PrOutcome::Done);
        assert!([0x18, 0x118, 0x4083].map(decode_status).iter().all(|o| *o == PrOutcome::Conflict));
        assert!([0x10000, 0xe0000, 0xf0000].map(decode_status).iter().all(|o| matches!(o, PrOutcome::PathFailed(_))));
        std::assert_matches!(decode_status(2), PrOutcome::Refused(_));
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
