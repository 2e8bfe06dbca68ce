//! Makes the kernel send flushes to a SCSI LUN whose write cache it has missed.
//!
//! The kernel reads the caching mode page once, when it finds a path. A reserved LUN may refuse MODE SENSE to a host that has no key yet, and a
//! standby path may refuse it too. The kernel then assumes "write through", and silently drops every flush on that path. So the page is read
//! again after each registration.
//!
//! Invariant: flushes are only ever turned on.

use super::device::{self, read_text};
use super::passthrough;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const MODE_SENSE_6: u8 = 0x1a;
const MODE_SENSE_10: u8 = 0x5a;
const DISABLE_BLOCK_DESCRIPTORS: u8 = 0x08;
const CACHING_PAGE: u8 = 0x08;
/// The bit WCE in byte 2 of the caching page.
const WRITE_CACHE_ENABLED: u8 = 0x04;
const REPLY_BYTES: u8 = 64;
const WRITE_BACK: &str = "write back";

/// Compares the kernel's view of each path of the LUN at `device` with the caching page, and corrects it. The page is read over the first of the
/// `registered` paths that returns it.
pub(crate) fn correct_paths(device: &Path, registered: &[PathBuf]) -> io::Result<()> {
    let Ok((_, paths)) = device::sysfs_dirs(device) else { return Ok(()) };
    let without_cache: Vec<PathBuf> =
        paths.iter().filter_map(|path| cache_type_file(path)).filter(|file| !read_text(file.clone()).starts_with(WRITE_BACK)).collect();
    if without_cache.is_empty() || registered.iter().find_map(|path| has_write_cache(path)) != Some(true) {
        return Ok(());
    }
    for file in without_cache {
        // "temporary" changes only the kernel's view. A rescan would do too, but not on a standby path.
        std::fs::write(&file, "temporary write back\n")
            .map_err(|e| io::Error::other(format!("cannot write to {}: {e}", file.display())))?;
        tracing::warn!(lun = %device.display(), path = %file.display(), "the kernel had missed the LUN's write cache; it now sends flushes");
    }
    Ok(())
}

/// Reloads the multipath map at `device` if its paths need flushes and it sends none. A map takes this property from its paths when it is loaded.
pub(crate) fn correct_map(device: &Path) -> io::Result<()> {
    let Ok((dir, paths)) = device::sysfs_dirs(device) else { return Ok(()) };
    let name = read_text(dir.join("dm/name"));
    let sends_flushes = |dir: &PathBuf| read_text(dir.join("queue/write_cache")) == WRITE_BACK;
    if name.is_empty() || sends_flushes(&dir) || !paths.iter().any(sends_flushes) {
        return Ok(());
    }
    // multipathd goes first, because it may be changing the table itself.
    if run("multipathd", &["reload", "map", &name]).is_err() {
        let table = run("dmsetup", &["table", &name])?;
        run("dmsetup", &["reload", &name, "--table", table.trim_end()])?;
        run("dmsetup", &["resume", "--noflush", "--nolockfs", "--noudevsync", &name])?;
    }
    if !sends_flushes(&dir) {
        // Only a setting of the administrator outlasts the reload.
        tracing::warn!(lun = %device.display(), "flushes are turned off for this device, although the LUN has a write cache; see 'luna doctor'");
    }
    Ok(())
}

fn run(program: &str, arguments: &[&str]) -> io::Result<String> {
    let failed = |why: &str| io::Error::other(format!("'{program} {}' failed: {}", arguments[0], why.trim_end()));
    let output = luna_sys::priority::ordinary(|| Command::new(program).args(arguments).stdin(Stdio::null()).output());
    let output = output.map_err(|e| failed(&e.to_string()))?;
    if !output.status.success() {
        return Err(failed(&String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy_owned(output.stdout))
}

/// The attribute `cache_type` of the path with this sysfs directory. Returns `None` if the path is not a SCSI disk.
fn cache_type_file(path: &Path) -> Option<PathBuf> {
    Some(path.join("device/scsi_disk").read_dir().ok()?.flatten().next()?.path().join("cache_type"))
}

/// Returns `None` if this path does not return the caching page.
fn has_write_cache(path: &Path) -> Option<bool> {
    let disk = File::open(path).ok()?;
    let long = [MODE_SENSE_10, DISABLE_BLOCK_DESCRIPTORS, CACHING_PAGE, 0, 0, 0, 0, 0, REPLY_BYTES, 0];
    let short = [MODE_SENSE_6, DISABLE_BLOCK_DESCRIPTORS, CACHING_PAGE, 0, REPLY_BYTES, 0];
    [&short[..], &long[..]].into_iter().find_map(|command| {
        let mut reply = [0; REPLY_BYTES as usize];
        passthrough::scsi_read(&disk, command, &mut reply).ok()?;
        write_cache_bit(command[0], &reply)
    })
}

fn write_cache_bit(operation: u8, reply: &[u8; REPLY_BYTES as usize]) -> Option<bool> {
    // Some targets return block descriptors although none were requested.
    let start = match operation {
        MODE_SENSE_6 => 4 + usize::from(reply[3]),
        _ => 8 + usize::from(u16::from_be_bytes([reply[6], reply[7]])),
    };
    let page = reply.get(start..start + 3)?;
    (page[0] & 0x3f == CACHING_PAGE).then_some(page[2] & WRITE_CACHE_ENABLED != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_caching_page_is_found_behind_either_header() {
        let bit = |operation, parts: &[&[u8]]| {
            let mut reply = parts.concat();
            reply.resize(REPLY_BYTES.into(), 0);
            write_cache_bit(operation, &reply.try_into().unwrap())
        };
        assert_eq!(bit(MODE_SENSE_6, &[&[23, 0, 0x10, 0], &[0x88, 0x12, 0x04]]), Some(true));
        assert_eq!(bit(MODE_SENSE_6, &[&[23, 0, 0x10, 0], &[0x08, 0x12, 0x01]]), Some(false));
        assert_eq!(bit(MODE_SENSE_10, &[&[0, 34, 0, 0x10, 0, 0, 0, 8], &[0xff; 8], &[0x08, 0x12, 0x04]]), Some(true));
        assert_eq!(bit(MODE_SENSE_6, &[&[23, 0, 0x10, 0], &[0x0a, 0x0a, 0x04]]), None, "another page");
        assert_eq!(bit(MODE_SENSE_10, &[&[0xff; 8]]), None, "a length beyond the reply");
    }
}
