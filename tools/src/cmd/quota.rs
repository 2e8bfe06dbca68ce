//! `luna quota`: how much the files below a directory may use. The daemon keeps the quotas (`fs/src/mount/quotas.rs`; [`QUOTA`] explains the
//! extended attribute); this command walks through the tree when a directory gets one or loses it.
//!
//! Invariant: a directory is counted before its names are read. New files take the quota of their directory, so none is missed.

use crate::escape::{escaped, print_json};
use crate::{lun_check::require_lun_of, mounts, size};
use anyhow::{Context, Result, bail, ensure};
use indicatif::ProgressBar;
use luna_format::{BLOCK_U64, attribute::QUOTA};
use rustix::{fs::XattrFlags, io::Errno};
use serde_json::{Value, json};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// No limit.
const NONE: u64 = u64::MAX;
/// How often to walk a tree in which processes keep creating files, before giving up.
const MAX_ATTEMPTS: u32 = 20;

/// Explains the command below its options.
const HELP: &str = "Without options, shows the quota that applies to the directory and all quotas below it. A quota counts allocated \
space across all hosts; a snapshot or clone counts only the blocks that it does not share. When the limit is reached, allocating writes and \
new files fail with ENOSPC. Inside the directory, df reports the quota.

A file that is moved into a quota counts toward it from then on. mv copies directories, as it does between file systems. This command \
requires root.

Examples:
  luna quota /srv/vms/alice --size 500G --files 1000
  luna quota /srv/vms
  luna quota /srv/vms/alice --remove";

/// Arguments of `luna quota`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub struct QuotaArgs {
    /// The directory
    pub dir: PathBuf,
    /// Space limit, for example 500G; 'none' removes this limit
    #[arg(long, value_parser = parse_size)]
    pub size: Option<u64>,
    /// Maximum number of files and directories; 'none' removes this limit
    #[arg(long, value_name = "N", value_parser = parse_count)]
    pub files: Option<u64>,
    /// Remove the quota of the directory
    #[arg(long, conflicts_with_all = ["size", "files"])]
    pub remove: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Parses a size in bytes; `none`: no limit.
fn parse_size(text: &str) -> Result<u64, String> {
    if text == "none" { Ok(NONE) } else { size::parse(text).map_err(|e| format!("{e}, none")) }
}

/// Parses a number of files; `none`: no limit.
fn parse_count(text: &str) -> Result<u64, String> {
    let number = if text == "none" { Some(NONE) } else { text.parse().ok().filter(|n| *n < 1 << 48) };
    number.ok_or_else(|| format!("'{text}' is not a number of files; examples: 1000, none"))
}

/// The quota that applies to a file.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Quota {
    id: u64,
    /// Inode number of its directory.
    dir: u64,
    /// Blocks and files.
    limit: [u64; 2],
    used: [u64; 2],
    is_counting: bool,
}

impl Quota {
    fn parse(text: &str) -> Option<Self> {
        let words: Vec<&str> = text.split(' ').collect();
        let [id, dir, blocks, files, used_blocks, used_files, counting] = words[..] else { return None };
        let limit = |text: &str| if text == "none" { Some(NONE) } else { text.parse().ok() };
        // after a crash of an older kind, fsck corrects numbers below zero
        let used = |text: &str| text.parse::<i64>().ok().map(|n| n.max(0) as u64);
        Some(Self {
            id: id.parse().ok()?,
            dir: dir.parse().ok()?,
            limit: [limit(blocks)?, limit(files)?],
            used: [used(used_blocks)?, used(used_files)?],
            is_counting: counting != "0",
        })
    }

    fn json(&self, dir: &Path) -> Value {
        let limit = |n: u64, unit: u64| (n != NONE).then(|| n * unit);
        json!({
            "dir": dir.to_string_lossy(), "size": limit(self.limit[0], BLOCK_U64), "files": limit(self.limit[1], 1),
            "used_size": self.used[0] * BLOCK_U64, "used_files": self.used[1], "is_complete": !self.is_counting,
        })
    }

    fn describe(&self) -> String {
        let of = |limit: u64, shown: String| if limit == NONE { String::new() } else { format!(" of {shown}") };
        let [size, used] = [self.limit[0], self.used[0]].map(|n| size::human(n.saturating_mul(BLOCK_U64)));
        let note = if self.is_counting { " (not all files are counted yet)" } else { "" };
        let unit = if self.used[1] == 1 && self.limit[1] == NONE { "file" } else { "files" };
        let files = format!("{}{} {unit}", self.used[1], of(self.limit[1], self.limit[1].to_string()));
        format!("{used}{}, {files}{note}", of(self.limit[0], size))
    }
}

/// Runs `luna quota`.
pub fn run(args: &QuotaArgs) -> Result<()> {
    let shown = escaped(&args.dir);
    ensure!(rustix::process::geteuid().is_root(), "only root can view or set quotas");
    let _lun = require_lun_of(&args.dir, None)?;
    let dir = args.dir.canonicalize().with_context(|| format!("cannot find {shown}"))?;
    let mount = mounts::above(&dir)?.with_context(|| format!("{shown} is not on a Luna mount"))?;
    ensure!(dir.is_dir(), "{shown} is not a directory");
    let ino = dir.metadata()?.ino();
    let own = read(&dir)?.filter(|q| q.dir == ino);
    if args.remove {
        let own = own.with_context(|| format!("{shown} has no quota of its own"))?;
        return remove(&dir, own.id, &mount.dir);
    }
    if args.size.is_some() || args.files.is_some() {
        ensure!(dir != mount.dir || !mount.is_whole(), "cannot set a quota on the root of the volume; specify a directory below {shown}");
        if let Some(bytes @ 1..BLOCK_U64) = args.size {
            eprintln!("luna: warning: {bytes} bytes is less than a block, so nothing can be written there; did you mean {bytes}G?");
        }
        set(&dir, own.as_ref(), [args.size.map(|bytes| if bytes == NONE { NONE } else { bytes / BLOCK_U64 }), args.files])?;
    }
    show(&dir, args.json)
}

fn show(dir: &Path, is_json: bool) -> Result<()> {
    let mut all = Vec::new();
    if let Some(q) = read(dir)? {
        // it may belong to a directory above this one
        let at = dir.ancestors().find(|above| above.metadata().is_ok_and(|m| m.ino() == q.dir)).unwrap_or(dir);
        all.push((at.to_owned(), q));
    }
    let mut below = Vec::new();
    walk(dir, &mut |path, kind| {
        if kind.is_dir() {
            let ino = path.symlink_metadata().map_or(0, |m| m.ino());
            below.extend(read(path)?.filter(|q| q.dir == ino).map(|q| (path.to_owned(), q)));
        }
        Ok(true)
    })?;
    all.append(&mut below);
    if is_json {
        print_json(&Value::from_iter(all.iter().map(|(dir, q)| q.json(dir))));
    } else if all.is_empty() {
        println!("no quota applies to {} or to a directory below it", escaped(dir));
    }
    for (dir, q) in all.iter().filter(|_| !is_json) {
        println!("{}: {}", escaped(dir), q.describe());
    }
    Ok(())
}

/// Sets the limits that are given, and counts what is there if that was not done completely.
fn set(dir: &Path, own: Option<&Quota>, new: [Option<u64>; 2]) -> Result<()> {
    let old = own.map_or([NONE; 2], |q| q.limit);
    let limit = [0, 1].map(|n| match new[n].unwrap_or(old[n]) {
        NONE => "none".to_owned(),
        n => n.to_string(),
    });
    let shown = escaped(dir);
    match write(dir, &format!("limit {} {}", limit[0], limit[1])) {
        Err(Errno::OPNOTSUPP) => {
            let mount = mounts::above(dir)?.map_or_else(|| PathBuf::from("DIR"), |m| m.dir);
            bail!(
                "quotas are disabled on this volume; enable them with 'luna tune {} level=3', after which older versions of luna cannot mount it",
                luna_node::paste::path(&mount)
            )
        }
        done => done.with_context(|| format!("cannot set the quota of {shown}"))?,
    }
    if own.is_some_and(|q| !q.is_counting) {
        return Ok(());
    }
    let quota = read(dir)?.with_context(|| format!("the quota of {shown} was removed in the meantime"))?;
    join_all(dir, (quota.id, quota.dir))?;
    write(dir, "counted").with_context(|| format!("cannot set the quota of {shown}"))
}

fn remove(dir: &Path, quota: u64, mount: &Path) -> Result<()> {
    let above = dir.parent().map_or(Ok(None), read)?.map_or((0, 0), |q| (q.id, q.dir));
    for attempt in 0..MAX_ATTEMPTS {
        join_all(dir, above)?;
        match write(dir, "remove") {
            Err(Errno::BUSY) if attempt == 0 => move_outliers(mount, quota, above)?,
            // a process has created a file in the directory meanwhile
            Err(Errno::BUSY) => {}
            done => return done.with_context(|| format!("cannot remove the quota of {}", escaped(dir))),
        }
    }
    bail!(
        "cannot remove the quota of {}: files still count toward it, because processes keep creating them or they have hard links elsewhere",
        escaped(dir)
    )
}

/// Moves the files that count toward a quota from outside of its directory, such as the snapshots of `luna send`, to another quota.
fn move_outliers(mount: &Path, from: u64, (quota, of): (u64, u64)) -> Result<()> {
    walk(mount, &mut |path, kind| {
        if kind.is_file() && read(path)?.is_some_and(|found| found.id == from) {
            match write(path, &format!("join {quota} {of}")) {
                Err(_) if path.symlink_metadata().is_err() => {}
                done => done.with_context(|| format!("cannot take {} out of the quota", escaped(path)))?,
            }
        }
        Ok(true)
    })
}

/// Makes a file count toward the same quota as `model`, whichever directory it is in. Only root may do that, so it does nothing for other users.
pub(super) fn charge_like(file: &std::fs::File, model: &Path) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let address = |found: Option<Quota>| found.map_or((0, 0), |found| (found.id, found.dir));
    let (quota, of) = address(read_with(model, |value| rustix::fs::getxattr(model, QUOTA, value))?);
    match rustix::fs::fsetxattr(file, QUOTA, format!("join {quota} {of}").as_bytes(), XattrFlags::empty()) {
        // The volume has no quotas, or this process is root only in a container.
        Err(Errno::OPNOTSUPP | Errno::PERM) if quota == 0 => Ok(()),
        done => Ok(done?),
    }
}

/// Makes all below a directory count for a quota, given by its number and its directory; 0: for none.
fn join_all(dir: &Path, (quota, of): (u64, u64)) -> Result<()> {
    let bar = ProgressBar::new_spinner().with_style(indicatif::ProgressStyle::with_template("counting files: {pos}")?);
    let command = format!("join {quota} {of}");
    walk(dir, &mut |path, _| {
        bar.inc(1);
        match write(path, &command) {
            // a directory with a quota of its own
            Err(Errno::EXIST) => Ok(false),
            // removed meanwhile
            Err(Errno::NOENT) => Ok(true),
            Err(Errno::STALE | Errno::NODATA) if path.symlink_metadata().is_err() => Ok(true),
            done => done.map(|()| true).with_context(|| format!("cannot count {}; run the command again", escaped(path))),
        }
    })?;
    bar.finish_and_clear();
    Ok(())
}

/// Called with the path and type of a file. Returns whether to look below it.
type OnFile<'a> = &'a mut dyn FnMut(&Path, std::fs::FileType) -> Result<bool>;

/// Calls `each` for all that is below a directory, on the same mount. A directory comes before what is in it.
fn walk(dir: &Path, each: OnFile<'_>) -> Result<()> {
    let device = dir.metadata()?.dev();
    let mut todo = vec![dir.to_owned()];
    while let Some(dir) = todo.pop() {
        let entries = match dir.read_dir() {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => continue,
            entries => entries.with_context(|| format!("cannot read {}", escaped(&dir)))?,
        };
        for entry in entries {
            let path = entry.with_context(|| format!("cannot read {}", escaped(&dir)))?.path();
            let Ok(m) = path.symlink_metadata() else { continue };
            if m.dev() == device && each(&path, m.file_type())? && m.is_dir() {
                todo.push(path);
            }
        }
    }
    Ok(())
}

fn read(file: &Path) -> Result<Option<Quota>> {
    read_with(file, |value| rustix::fs::lgetxattr(file, QUOTA, value))
}

fn read_with(file: &Path, get_attribute: impl FnOnce(&mut [u8]) -> rustix::io::Result<usize>) -> Result<Option<Quota>> {
    let mut value = [0; 512];
    match get_attribute(&mut value) {
        Ok(len) => {
            let text = String::from_utf8_lossy(&value[..len]);
            Ok(Some(
                Quota::parse(&text)
                    .with_context(|| format!("the daemon of {} runs a different version of luna than this command", escaped(file)))?,
            ))
        }
        Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::NOENT) => Ok(None),
        Err(e) => Err(e).with_context(|| format!("cannot read the quota of {}", escaped(file))),
    }
}

fn write(file: &Path, command: &str) -> rustix::io::Result<()> {
    rustix::fs::lsetxattr(file, QUOTA, command.as_bytes(), XattrFlags::empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotas_are_parsed_and_printed() {
        assert_eq!((parse_size("none"), parse_size("1G"), parse_count("none"), parse_count("7")), (Ok(NONE), Ok(1 << 30), Ok(NONE), Ok(7)));
        assert!(parse_size("all").is_err() && parse_count("-1").is_err() && parse_count("1k").is_err());
        for (text, shown) in [
            ("9 5 262144 none 256 3 0", "1.0 MiB of 1.0 GiB, 3 files"),
            ("9 5 none 10 -1 3 1", "0 B, 3 of 10 files (not all files are counted yet)"),
        ] {
            assert_eq!(Quota::parse(text).expect("reads").describe(), shown);
        }
        assert_eq!(Quota::parse("9 5 none none 1 1"), None);
    }
}
