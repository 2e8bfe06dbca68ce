//! The calling conventions of mount(8), umount(8), fsck(8) and mkfs(8), translated into Luna's own commands.
//!
//! * `mount.luna LUN DIR [-sfnvr] [-t type] [-o opts]`; 0 mounted, 1 wrong usage, 32 the mount failed.
//! * `umount.fuse.luna DIR [-nlfvr] [-t type]`; the codes of mount(8).
//! * `fsck.luna [-apynfvrCMRTV] [-C fd] LUN`; the codes of fsck(8).
//! * `mkfs.luna [mkfs flags] LUN`: the flags are those of `luna mkfs`, and `-V`/`-v` are accepted.
//!
//! Invariant: options meant only for mount(8) or fsck(8) themselves are dropped here. An unknown option is a usage error, never ignored.
//! The words of `-o` are checked in [`cmd::mount`].

use crate::cmd::{self, fsck::FsckArgs, mkfs::MkfsArgs, mount::MountArgs, umount::UmountArgs};
use clap::Parser;
use std::ffi::OsString;

/// mount(8): wrong invocation or permissions.
const MOUNT_USAGE: u8 = 1;
/// mount(8): mount failure.
const MOUNT_FAILED: u8 = 32;
/// mount(8) leaves it to this program to enter the namespace. That works only before a process has threads.
const OTHER_NAMESPACE: &str = "-N is not supported; use 'nsenter --mount --target PID luna mount LUN DIR', and the same for 'luna umount'";

#[derive(Debug)]
struct MountCall {
    args: MountArgs,
    /// `-f`: parse the options, but do not mount.
    fake: bool,
}

/// Runs as `mount.luna`.
pub fn mount(args: &[OsString]) -> u8 {
    match parse_mount(args) {
        Ok(call) if call.fake => 0,
        Ok(call) => match cmd::mount::run(call.args) {
            Ok(()) => 0,
            Err(e) => {
                eprintln!("mount.luna: {}", crate::failure::one_line(&e));
                MOUNT_FAILED
            }
        },
        Err(e) => {
            eprintln!("mount.luna: {e}; usage: mount.luna LUN DIR [-sfnv] [-o OPTIONS]");
            MOUNT_USAGE
        }
    }
}

fn parse_mount(args: &[OsString]) -> Result<MountCall, String> {
    let mut operands = Vec::new();
    let mut options = Vec::new();
    let mut fake = false;
    let mut words = args.iter().skip(1).map(|a| a.to_string_lossy().into_owned());
    while let Some(word) = words.next() {
        let Some(letters) = word.strip_prefix('-').filter(|l| !l.is_empty()) else {
            operands.push(word);
            continue;
        };
        let mut rest = letters.chars();
        while let Some(letter) = rest.next() {
            let mut value = || {
                let attached: String = rest.by_ref().collect();
                if attached.is_empty() { words.next().ok_or_else(|| format!("-{letter} needs a value")) } else { Ok(attached) }
            };
            match letter {
                'o' => options.extend(value()?.split(',').map(str::to_owned)),
                't' => drop(value()?),
                'N' => return Err(OTHER_NAMESPACE.into()),
                'f' => fake = true,
                'r' => options.push("ro".into()),
                'w' => options.push("rw".into()),
                's' | 'n' | 'v' => {}
                _ => return Err(format!("unknown option -{letter}")),
            }
        }
    }
    let [lun, dir] = operands.try_into().map_err(|o: Vec<String>| format!("expected a LUN and a directory, got {} arguments", o.len()))?;
    let args = MountArgs { lun, dir: dir.into(), name: None, listen: None, options, foreground: false, log: None, daemon: false };
    Ok(MountCall { args, fake })
}

/// Runs as `umount.fuse.luna`: umount(8) looks for a program with the type that the mount table has.
pub fn umount(args: &[OsString]) -> u8 {
    let call = match parse_umount(args) {
        Ok(call) => call,
        Err(e) => {
            eprintln!("umount.fuse.luna: {e}; usage: umount.fuse.luna DIR [-nlfvr]");
            return MOUNT_USAGE;
        }
    };
    umount_status(cmd::umount::run(&call))
}

fn umount_status(ended: anyhow::Result<u8>) -> u8 {
    match ended {
        Ok(cmd::umount::LOST) => MOUNT_FAILED,
        // umount(8) has done what it is for, even if this host could not leave the cluster; the message says so
        Ok(_) => 0,
        Err(e) => {
            eprintln!("umount.fuse.luna: {}", crate::failure::one_line(&e));
            MOUNT_FAILED
        }
    }
}

fn parse_umount(args: &[OsString]) -> Result<UmountArgs, String> {
    let mut dirs = Vec::new();
    let mut lazy = false;
    let mut force = false;
    let mut words = args.iter().skip(1);
    while let Some(word) = words.next() {
        match word.to_string_lossy().as_ref() {
            "-l" => lazy = true,
            "-f" => force = true,
            "-n" | "-v" | "-r" => {}
            "-t" => drop(words.next()),
            "-N" => return Err(OTHER_NAMESPACE.into()),
            option if option.starts_with('-') => return Err(format!("unknown option {option}")),
            _ => dirs.push(word),
        }
    }
    let [dir] = dirs.try_into().map_err(|d: Vec<_>| format!("expected a directory, got {} arguments", d.len()))?;
    Ok(UmountArgs { dir: dir.into(), lazy, force })
}

/// Runs as `fsck.luna`.
pub fn fsck(args: &[OsString]) -> u8 {
    match parse_fsck(args) {
        Ok(a) => cmd::fsck::run(&a),
        Err(e) => {
            eprintln!("fsck.luna: {e}; usage: fsck.luna [-a | -p | -y | -n] LUN");
            cmd::fsck::USAGE
        }
    }
}

fn parse_fsck(args: &[OsString]) -> Result<FsckArgs, String> {
    let mut call = FsckArgs::default();
    let mut words = args.iter().skip(1).map(|a| a.to_string_lossy().into_owned()).peekable();
    while let Some(word) = words.next() {
        if word == "--json" {
            call.json = true;
            continue;
        }
        let Some(letters) = word.strip_prefix('-').filter(|l| !l.is_empty()) else {
            if !call.lun.is_empty() {
                return Err("more than one LUN given".into());
            }
            call.lun = word;
            continue;
        };
        let mut rest = letters.chars();
        while let Some(letter) = rest.next() {
            match letter {
                'n' => call.no_write = true,
                'a' | 'p' => call.preen = true,
                'y' => call.yes = true,
                // -C [fd]: the file descriptor for progress output is optional, attached or in the next word
                'C' => {
                    let attached: String = rest.by_ref().collect();
                    if attached.is_empty() {
                        words.next_if(|w| w.parse::<i32>().is_ok());
                    }
                }
                'f' | 'v' | 'r' | 'M' | 'R' | 'T' | 'V' => {}
                _ => return Err(format!("unknown option -{letter}")),
            }
        }
    }
    let chosen = [call.no_write, call.preen, call.yes].iter().filter(|f| **f).count();
    match (call.lun.is_empty(), chosen) {
        (true, _) => Err("no LUN given".into()),
        (_, 2..) => Err("-n, -p and -y are mutually exclusive".into()),
        _ => Ok(call),
    }
}

#[derive(Debug, Parser)]
#[command(name = "mkfs.luna", version)]
pub struct Mkfs {
    #[command(flatten)]
    args: MkfsArgs,
    /// Ignored; mkfs(8) passes it
    #[arg(short = 'v', hide = true, action = clap::ArgAction::Count)]
    _verbose: u8,
}

/// Runs as `mkfs.luna`.
pub fn mkfs(args: &[OsString]) -> u8 {
    match Mkfs::try_parse_from(args) {
        Ok(m) => crate::failure::finish(cmd::mkfs::run(&m.args)),
        Err(e) => {
            let _ = e.print();
            if e.exit_code() == 0 { 0 } else { 2 }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn mount_conventions() {
        let call = parse_mount(&words("mount.luna nbd://h/e /mnt -o rw,discard,_netdev -s -v -n -t fuse.luna")).expect("parses");
        assert_eq!(call.args.lun, "nbd://h/e");
        assert_eq!(call.args.options, ["rw", "discard", "_netdev"]);
        assert!(!call.fake);
        let call = parse_mount(&words("mount.luna -fsv -oro /dev/x /mnt")).expect("parses");
        assert!(call.fake);
        assert_eq!(call.args.options, ["ro"]);
        for bad in
            ["mount.luna", "mount.luna /x", "mount.luna /x /y /z", "mount.luna /x /y -Q", "mount.luna /x /y -o", "mount.luna /x /y -N 1"]
        {
            assert!(parse_mount(&words(bad)).is_err(), "{bad}");
        }
    }

    #[test]
    fn umount_conventions() {
        let call = parse_umount(&words("umount.fuse.luna /srv/vms -n -l -r")).expect("parses");
        assert!(call.lazy && !call.force && call.dir.as_os_str() == "/srv/vms");
        assert!(parse_umount(&words("umount.fuse.luna /srv/vms -f -t fuse.luna")).expect("parses").force);
        for bad in ["umount.fuse.luna", "umount.fuse.luna /x /y", "umount.fuse.luna /x -Q", "umount.fuse.luna /x -N 1"] {
            assert!(parse_umount(&words(bad)).is_err(), "{bad}");
        }
    }

    #[test]
    fn umount_fails_only_if_something_is_lost_or_still_mounted() {
        let ends = [Ok(0), Ok(3), Ok(cmd::umount::LOST), Err(anyhow::anyhow!("in use"))];
        assert_eq!(ends.map(umount_status), [0, 0, MOUNT_FAILED, MOUNT_FAILED]);
    }

    #[test]
    fn fsck_conventions() {
        let a = parse_fsck(&words("fsck.luna -a -C0 /dev/x")).expect("parses");
        assert!(a.preen && !a.yes && !a.no_write);
        let a = parse_fsck(&words("fsck.luna -n -C 5 /dev/x")).expect("parses");
        assert!(a.no_write);
        assert_eq!(a.lun, "/dev/x");
        assert_eq!(parse_fsck(&words("fsck.luna -C /dev/x")).expect("parses").lun, "/dev/x");
        for bad in ["fsck.luna", "fsck.luna -y -n /x", "fsck.luna -q /x", "fsck.luna /x /y"] {
            assert!(parse_fsck(&words(bad)).is_err(), "{bad}");
        }
    }
}
