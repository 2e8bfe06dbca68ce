//! The hardware watchdog: resets this machine if it is not fed in time.
//!
//! It is for devices that cannot fence a host. There, the kernel of a failed host may still hold writes after the lease has expired. The
//! reset discards them. Invariant: after [`Watchdog::start`] it runs until [`Watchdog::disarm`], even if this process ends.
//!
//! Linux stops a watchdog when its device is closed, also by the end of a killed process. Only drivers with WDIOF_MAGICCLOSE continue, unless
//! the last byte written was a `V`. Other drivers are refused. So is a longer time than the other hosts wait: a driver may round the time,
//! or ignore it.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::Path;

use parking_lot::Mutex;

/// `WDIOC_GETSUPPORT`, `_IOR('W', 0, struct watchdog_info)`.
const GET_SUPPORT: libc::Ioctl = 0x8028_5700_u32 as libc::Ioctl;
/// `WDIOC_SETTIMEOUT`, `_IOWR('W', 6, int)`.
const SET_TIMEOUT: libc::Ioctl = 0xc004_5706_u32 as libc::Ioctl;
/// `WDIOC_GETTIMEOUT`, `_IOR('W', 7, int)`.
const GET_TIMEOUT: libc::Ioctl = 0x8004_5707_u32 as libc::Ioctl;
/// `WDIOF_MAGICCLOSE`: closing the device stops the watchdog only after a `V`.
const MAGIC_CLOSE: u32 = 0x0100;
/// `WDIOF_ALARMONLY`: the watchdog does not reset the host, but raises an alarm.
const ALARM_ONLY: u32 = 0x0400;
/// With a shorter time, a thread that feeds a little late would reset a healthy machine.
const MIN_TIMEOUT_SECS: u32 = 4;

/// A running watchdog.
#[derive(Debug)]
pub struct Watchdog {
    /// `None` after [`Self::disarm`].
    device: Mutex<Option<File>>,
}

impl Watchdog {
    /// Starts it. From now on it resets the machine if it is not fed for `seconds`, or for a shorter time that the driver supports.
    ///
    /// # Errors
    /// There is no watchdog, another process uses it, or it does not do what its user relies on.
    pub fn start(path: &Path, seconds: u32) -> io::Result<Self> {
        let device = File::options().write(true).open(path).map_err(|e| match e.raw_os_error() {
            Some(libc::EBUSY) => io::Error::new(e.kind(), "another process uses it (on Proxmox VE always watchdog-mux)"),
            _ => e,
        })?;
        let checked = support(&device).and_then(check_support).and_then(|()| set_time(&device, seconds));
        let me = Self { device: Mutex::new(Some(device)) };
        // opening the device has started it
        checked.inspect_err(|_| me.disarm())?;
        Ok(me)
    }

    /// Continues a watchdog that a predecessor of this process has started.
    pub fn inherit(device: File) -> Self {
        Self { device: Mutex::new(Some(device)) }
    }

    /// A copy of the open device, for [`Self::inherit`].
    pub fn file(&self) -> io::Result<File> {
        self.device.lock().as_ref().ok_or(io::ErrorKind::NotFound)?.try_clone()
    }

    /// Restarts the timeout. Has no effect after [`Self::disarm`].
    pub fn feed(&self) -> io::Result<()> {
        self.device.lock().as_mut().map_or(Ok(()), |device| device.write_all(b"1"))
    }

    /// Stops it. Has no effect with a driver that cannot be stopped (`nowayout=1`).
    pub fn disarm(&self) {
        // under the mutex: a byte after the `V` would cancel it, and the driver stops only when the device is closed
        if let Some(mut device) = self.device.lock().take() {
            let _ = device.write_all(b"V");
        }
    }
}

/// What the driver can do, as `WDIOF_*`.
fn support(device: &File) -> io::Result<u32> {
    // struct watchdog_info: options, firmware version, 32 bytes of name
    let mut info = [0_u32; 10];
    // SAFETY: the descriptor is open for the whole call. The kernel writes 40 bytes at the pointer, which is the size of the live array, and
    // keeps no reference to it.
    let answer = unsafe { libc::ioctl(device.as_raw_fd(), GET_SUPPORT, info.as_mut_ptr()) };
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(info[0]) }
}

fn check_support(options: u32) -> io::Result<()> {
    if options & MAGIC_CLOSE == 0 {
        return Err(io::Error::other("its driver stops when this process is killed (no WDIOF_MAGICCLOSE); load another one, or softdog"));
    }
    if options & ALARM_ONLY != 0 {
        return Err(io::Error::other("its driver raises an alarm and does not reset the host; load another one, or softdog"));
    }
    Ok(())
}

/// Sets the longest time up to `seconds` that the driver accepts.
fn set_time(device: &File, seconds: u32) -> io::Result<()> {
    choose_time(seconds, &mut |wanted| {
        let mut time = wanted as libc::c_int;
        // a driver may refuse a time, round it, or ignore it: only the answer to the second question counts
        let _ = exchange_int(device, SET_TIMEOUT, &mut time);
        exchange_int(device, GET_TIMEOUT, &mut time).map(|()| time)
    })
}

/// Sends a request whose argument is one int, in one direction or both.
fn exchange_int(device: &File, request: libc::Ioctl, value: &mut libc::c_int) -> io::Result<()> {
    // SAFETY: the descriptor is open for the whole call. The kernel reads and writes one int at the pointer, which points at a live c_int, and
    // keeps no reference to it.
    let answer = unsafe { libc::ioctl(device.as_raw_fd(), request, std::ptr::from_mut(value)) };
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// `set` asks for a time, and returns the one that counts from now on.
fn choose_time(seconds: u32, set: &mut dyn FnMut(u32) -> io::Result<i32>) -> io::Result<()> {
    let mut time = 0;
    for wanted in (MIN_TIMEOUT_SECS..=seconds).rev() {
        time = set(wanted)?;
        if u32::try_from(time).is_ok_and(|t| (MIN_TIMEOUT_SECS..=seconds).contains(&t)) {
            return Ok(());
        }
    }
    Err(io::Error::other(format!("its time limit is {time} s and cannot be set to {MIN_TIMEOUT_SECS} to {seconds} s")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn other_devices_are_refused() {
        assert!(Watchdog::start(Path::new("/dev/null"), 10).is_err());
        assert!(Watchdog::start(Path::new("/no/watchdog"), 10).is_err());
    }

    /// Regression test: the device stayed open until the process ended, and another thread could write after the `V`. Both reset the machine
    /// after an orderly unmount.
    #[test]
    fn a_disarmed_watchdog_is_closed_and_not_fed() {
        let (mut reader, writer) = std::io::pipe().expect("a pipe");
        let watchdog = Watchdog { device: Mutex::new(Some(File::from(std::os::fd::OwnedFd::from(writer)))) };
        std::thread::scope(|scope| {
            scope.spawn(|| (0..1000).for_each(|_| watchdog.feed().expect("a pipe")));
            watchdog.feed().expect("a pipe");
            watchdog.disarm();
        });
        watchdog.feed().expect("no effect");
        watchdog.disarm();
        let mut bytes = Vec::new();
        // ends only if the device is closed
        reader.read_to_end(&mut bytes).expect("a pipe");
        assert!(bytes.ends_with(b"1V") && bytes.iter().filter(|b| **b == b'V').count() == 1);
    }

    /// Regression test: a driver that stops with the process was accepted. A killed host then kept its writes, and was counted as reset.
    #[test]
    fn a_driver_that_does_not_reset_a_killed_host_is_refused() {
        // softdog: SETTIMEOUT, MAGICCLOSE, KEEPALIVEPING
        assert!(check_support(0x8180).is_ok());
        assert!(check_support(0x8080).expect_err("no magic close").to_string().contains("killed"));
        assert!(check_support(0x8580).expect_err("only an alarm").to_string().contains("alarm"));
    }

    #[test]
    fn only_the_time_that_the_driver_reports_counts() {
        type Driver = fn(u32) -> i32;
        let drivers: [(&str, Driver, Option<i32>); 7] = [
            ("exact", |s| s as i32, Some(10)),
            ("rounds up to powers of two", |s| s.next_power_of_two() as i32, Some(8)),
            ("at most 6 s, else as before", |s| if s <= 6 { s as i32 } else { 60 }, Some(6)),
            ("always 5 s", |_| 5, Some(5)),
            ("always 60 s", |_| 60, None),
            ("always 1 s: too short to be fed in time", |_| 1, None),
            ("nonsense", |_| -1, None),
        ];
        for (what, driver, expected) in drivers {
            let mut time = 0;
            let result = choose_time(10, &mut |wanted| {
                time = driver(wanted);
                Ok(time)
            });
            assert_eq!(result.is_ok().then_some(time), expected, "{what}");
        }
        assert!(choose_time(10, &mut |_| Err(io::ErrorKind::Unsupported.into())).is_err(), "the time is not known");
    }
}
