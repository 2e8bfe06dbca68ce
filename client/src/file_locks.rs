//! Tests a file for the locks of other programs, without taking one.

use nix::fcntl::{FcntlArg, fcntl};
use std::fs::File;
use std::io;

/// Whether anybody else has a byte-range lock on the file. On a volume, that includes flock(2) and the other hosts.
///
/// rustix cannot do this test: it rejects the process ID -1, which the kernel reports for the open file description locks of QEMU.
pub fn has_lock(file: &File) -> io::Result<bool> {
    let mut whole_file = libc::flock { l_type: libc::F_WRLCK as _, l_whence: libc::SEEK_SET as _, l_start: 0, l_len: 0, l_pid: 0 };
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut whole_file))?;
    Ok(i32::from(whole_file.l_type) != libc::F_UNLCK)
}
