//! The calling conventions of mount(8), umount(8), fsck(8) and mkfs(8), translated into Luna's own commands.
//!
//! * `mount.luna LUN DIR [-sfnvrw] [-N namespace] [-t type] [-o opts]`, also as `mount.fuse.luna`; 0 mounted, 1 wrong usage, 32 the mount failed.
//! * `umount.fuse.luna DIR [-nlfvr] [-N namespace] [-t type]`; the codes of mount(8).
//! * `fsck.luna [-apynfvrCMRTV] [-C fd] LUN`; the codes of fsck(8).
//! * `mkfs.luna [mkfs flags] LUN`: the flags are those of `luna mkfs`, and `-V`/`-v` are accepted.
//!
//! Invariant: options meant only for mount(8) or fsck(8) themselves are dropped here. An unknown option is a usage error, never ignored.
//! The words of `-o` are checked in [`mount_options`].

use crate::cmd::umount::UmountArgs;
use crate::cmd::{self, fsck::FsckArgs, mkfs::MkfsArgs, mount_args::MountArgs};
use crate::mount_options::{self, Settings, UnknownOption};
use anyhow::{Context, Result, anyhow, bail};
use clap::Parser;
use luna_client::{daemon, fstab, mounts};
use luna_control::state::HostState;
use rustix::mount::UnmountFlags;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::ffi::{OsStr, OsString};
use std::os::{fd::AsFd, unix::ffi::OsStrExt};
use std::path::{Path, PathBuf};

/// mount(8): wrong invocation or permissions.
const MOUNT_USAGE: u8 = 1;
/// mount(8): mount failure.
const MOUNT_FAILED: u8 = 32;

#[derive(Debug)]
struct MountCall {
    args: MountArgs,
    /// `-f`: check the options, but do not mount.
    fake: bool,
    /// `-s`: skip unknown options.
    sloppy: bool,
    /// `-N`.
    namespace: Option<OsString>,
}

#[derive(Debug)]
struct UmountCall {
    args: UmountArgs,
    /// `-N`.
    namespace: Option<OsString>,
}

/// A command line in the style of getopt(3).
#[derive(Default)]
struct CommandLine {
    operands: Vec<OsString>,
    switches: Vec<char>,
    values: Vec<(char, OsString)>,
}

impl CommandLine {
    /// `switches` are the letters of the options without a value, and `with_value` those of the others.
    fn parse(args: &[OsString], switches: &str, with_value: &str) -> Result<Self> {
        let mut line = Self::default();
        let mut words = args.iter().skip(1).cloned();
        while let Some(word) = words.next() {
            let Some(letters) = word.as_bytes().strip_prefix(b"-").filter(|letters| !letters.is_empty()) else {
                line.operands.push(word);
                continue;
            };
            if letters == b"-" {
                line.operands.extend(words.by_ref());
                break;
            }
            for (position, letter) in letters.iter().copied().map(char::from).enumerate() {
                if with_value.contains(letter) {
                    let attached = Some(OsStr::from_bytes(&letters[position + 1..]).to_owned()).filter(|value| !value.is_empty());
                    line.values.push((letter, attached.or_else(|| words.next()).with_context(|| format!("-{letter} needs a value"))?));
                    break;
                }
                if !switches.contains(letter) {
                    bail!("unknown option -{}", letter.escape_default());
                }
                line.switches.push(letter);
            }
        }
        Ok(line)
    }

    fn values_of(&self, wanted: char) -> impl Iterator<Item = OsString> {
        self.values.iter().filter(move |(letter, _)| *letter == wanted).map(|(_, value)| value.clone())
    }
}

/// Whether this is `luna LUN DIR -o remount,...`. FUSE's own mount helper runs that for a Luna mount if `mount.fuse.luna` is not installed.
pub fn is_remount_by_fuse(args: &[OsString]) -> bool {
    let [_, source, _, flag, options] = args else { return false };
    let is_remount = options.as_bytes().split(|byte| *byte == b',').any(|option| option == b"remount");
    flag == "-o" && is_remount && source.as_bytes().iter().any(|byte| b"/=".contains(byte))
}

/// Runs as `mount.luna`.
pub fn mount(args: &[OsString]) -> u8 {
    match parse_mount(args).map(run_mount) {
        Ok(Ok(())) => 0,
        Ok(Err(e)) => {
            eprintln!("mount.luna: {}", luna_client::failure::one_line(&e));
            MOUNT_FAILED
        }
        Err(e) => {
            eprintln!("mount.luna: {e}; usage: mount.luna LUN DIR [-sfnv] [-N NAMESPACE] [-o OPTIONS]");
            MOUNT_USAGE
        }
    }
}

fn run_mount(MountCall { mut args, fake, sloppy, namespace }: MountCall) -> Result<()> {
    let mut options = mount_options::split(&args.options)?;
    if sloppy {
        options.retain(|option| {
            let is_unknown = Settings::default().apply(option).is_err_and(|error| error.is::<UnknownOption>());
            if is_unknown {
                eprintln!("mount.luna: ignoring the unknown option {option:?}");
            }
            !is_unknown
        });
    }
    args.options = [withheld_options(&args, &options), options].concat();
    if fake {
        return args.settings().map(drop);
    }
    namespace.as_deref().map(enter_namespace).transpose()?;
    if is_mounted_by_lasting_name(&args)? {
        return Ok(());
    }
    cmd::mount::run(args)
}

/// `mount -a` skips a line only if the mount table has its device under the name in `/dev/mapper`, and must not fail for the others.
fn is_mounted_by_lasting_name(args: &MountArgs) -> Result<bool> {
    let device = Path::new(&args.lun);
    let lasting = luna_lun::multipathd::lasting_name(device);
    let is_same = |mount: &mounts::Mount| lasting != device && mount.is_luna() && Path::new(&mount.source) == lasting;
    let Some(mount) = mounts::at(&args.dir).ok().flatten().filter(is_same) else { return Ok(false) };
    let wanted = args.settings()?;
    let is_as_wanted = !wanted.remount && wanted.standalone == mount.is_standalone() && (mount.is_read_only || !wanted.read_only);
    Ok(is_as_wanted && daemon::prompt_status(&mount.dir).is_ok_and(|status| status.state != HostState::Withdrawn))
}

/// mount(8) does not pass on `suid`, `dev`, `exec` and `symfollow`, because they are the kernel's defaults. This restores them.
fn withheld_options(args: &MountArgs, passed: &[String]) -> Vec<String> {
    let is_from_mount_table = passed.iter().any(|option| option.starts_with("user_id="));
    // The first two are not Luna's defaults, so their absence means nothing unless the list comes from the mount table.
    let in_fstab = || {
        let dir = mounts::absolute(&args.dir).ok()?;
        let entry = fstab::read().ok()?.into_iter().find(|entry| entry.dir == dir && entry.has_source(&args.lun))?;
        mount_options::settings(&[entry.options.into_string().ok()?]).ok()
    };
    let wanted = in_fstab().unwrap_or_default();
    let withheld =
        [("suid", wanted.suid || is_from_mount_table), ("dev", wanted.dev || is_from_mount_table), ("exec", true), ("symfollow", true)];
    withheld.into_iter().filter(|(_, is_set)| *is_set).map(|(option, _)| option.into()).collect()
}

/// Enters the mount namespace of `-N`, which is a process ID or a file. This works only while the process has no threads.
fn enter_namespace(namespace: &OsStr) -> Result<()> {
    let pid = namespace.to_str().and_then(|text| text.parse::<u32>().ok());
    let file = pid.map_or_else(|| PathBuf::from(namespace), |pid| format!("/proc/{pid}/ns/mnt").into());
    let enter = || anyhow::Ok(move_into_link_name_space(std::fs::File::open(&file)?.as_fd(), Some(LinkNameSpaceType::Mount))?);
    enter().with_context(|| format!("cannot enter the mount namespace {}", file.display()))
}

fn parse_mount(args: &[OsString]) -> Result<MountCall> {
    let line = CommandLine::parse(args, "sfnvrw", "otN")?;
    let text = |word: OsString| word.into_string().map_err(|word| anyhow!("{word:?} is not valid UTF-8"));
    let mut options: Vec<String> = line.values_of('o').map(text).collect::<Result<_, _>>()?;
    options
        .extend(line.switches.iter().rfind(|letter| "rw".contains(**letter)).map(|letter| if *letter == 'r' { "ro" } else { "rw" }.into()));
    let [lun, dir] = &line.operands[..] else {
        bail!("expected a LUN and a directory, got {} arguments", line.operands.len());
    };
    let lun = text(lun.clone())?;
    let args = MountArgs {
        lun,
        dir: dir.into(),
        name: None,
        listen: None,
        options,
        foreground: false,
        log: None,
        daemon: false,
        successor: false,
    };
    Ok(MountCall { args, fake: line.switches.contains(&'f'), sloppy: line.switches.contains(&'s'), namespace: line.values_of('N').last() })
}

/// Runs as `umount.fuse.luna`: umount(8) looks for a program with the type that the mount table has.
pub fn umount(args: &[OsString]) -> u8 {
    match parse_umount(args) {
        Ok(call) => umount_status(run_umount(&call)),
        Err(e) => {
            eprintln!("umount.fuse.luna: {e}; usage: umount.fuse.luna DIR [-nlfvr] [-N NAMESPACE]");
            MOUNT_USAGE
        }
    }
}

fn run_umount(UmountCall { args, namespace }: &UmountCall) -> Result<u8> {
    if let Some(namespace) = namespace {
        enter_namespace(namespace)?;
        if mounts::table().is_err() {
            // This process does not exist in the `/proc` of a container with its own process IDs.
            let flags = if args.lazy { UnmountFlags::DETACH } else { UnmountFlags::empty() };
            return rustix::mount::unmount(&args.dir, flags).map(|()| 0).with_context(|| format!("cannot unmount {}", args.dir.display()));
        }
    }
    cmd::stop_vms::pods::release_and_unmount(args)
}

fn umount_status(ended: Result<u8>) -> u8 {
    match ended {
        Ok(cmd::umount::LOST) => MOUNT_FAILED,
        // umount(8) has done what it is for, even if this host could not leave the cluster; the message says so
        Ok(_) => 0,
        Err(e) => {
            eprintln!("umount.fuse.luna: {}", luna_client::failure::one_line(&e));
            MOUNT_FAILED
        }
    }
}

fn parse_umount(args: &[OsString]) -> Result<UmountCall> {
    let line = CommandLine::parse(args, "nlfvr", "tN")?;
    let [dir] = &line.operands[..] else { bail!("expected a directory, got {} arguments", line.operands.len()) };
    let args = UmountArgs { dir: dir.into(), lazy: line.switches.contains(&'l'), force: line.switches.contains(&'f') };
    Ok(UmountCall { args, namespace: line.values_of('N').last() })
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

fn parse_fsck(args: &[OsString]) -> Result<FsckArgs> {
    let mut call = FsckArgs::default();
    let mut words = args.iter().skip(1).map(|a| a.to_string_lossy().into_owned()).peekable();
    while let Some(word) = words.next() {
        if word == "--json" {
            call.json = true;
            continue;
        }
        let Some(letters) = word.strip_prefix('-').filter(|l| !l.is_empty()) else {
            if !call.lun.is_empty() {
                bail!("more than one LUN given");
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
                _ => bail!("unknown option -{letter}"),
            }
        }
    }
    let chosen = [call.no_write, call.preen, call.yes].iter().filter(|f| **f).count();
    match (call.lun.is_empty(), chosen) {
        (true, _) => Err(anyhow!("no LUN given")),
        (_, 2..) => Err(anyhow!("-n, -p and -y are mutually exclusive")),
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
        Ok(m) => crate::output::finish(cmd::mkfs::run(&m.args)),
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
        assert_eq!(call.args.options, ["rw,discard,_netdev"]);
        assert!(!call.fake);
        let call = parse_mount(&words("mount.luna -fsv -oro /dev/x /mnt")).expect("parses");
        assert!(call.fake);
        assert_eq!(call.args.options, ["ro"]);
        for bad in
            ["mount.luna", "mount.luna /x", "mount.luna /x /y /z", "mount.luna /x /y -Q", "mount.luna /x /y -o", "mount.luna /x /y -N"]
        {
            assert!(parse_mount(&words(bad)).is_err(), "{bad}");
        }
    }

    #[test]
    fn umount_conventions() {
        let call = parse_umount(&words("umount.fuse.luna /srv/vms -n -l -r")).expect("parses").args;
        assert!(call.lazy && !call.force && call.dir.as_os_str() == "/srv/vms");
        assert!(parse_umount(&words("umount.fuse.luna /srv/vms -f -t fuse.luna")).expect("parses").args.force);
        for bad in ["umount.fuse.luna", "umount.fuse.luna /x /y", "umount.fuse.luna /x -Q", "umount.fuse.luna /x -N"] {
            assert!(parse_umount(&words(bad)).is_err(), "{bad}");
        }
    }

    #[test]
    fn umount_fails_only_if_something_is_lost_or_still_mounted() {
        let ends = [Ok(0), Ok(3), Ok(cmd::umount::LOST), Err(anyhow!("in use"))];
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
