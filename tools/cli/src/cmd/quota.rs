//! `luna quota`: how much the files below a directory may use. The daemon keeps the quotas (`fs/src/mount/quotas.rs`; [`QuotaRequest`] explains the
//! extended attribute); this command walks through the tree when a directory gets one or loses it.
//!
//! Invariant: a directory is counted before its names are read. New files take the quota of their directory, so none is missed.

use crate::output::print_json;
use anyhow::{Context, Result, anyhow, bail, ensure};
use indicatif::ProgressBar;
use luna_client::escape::escaped;
use luna_client::lun_check::require_lun_of;
use luna_client::quota::{Quota, read, write};
use luna_client::{mounts, size};
use luna_format::{
    BLOCK_U64,
    attribute::{QuotaId, QuotaRequest},
};
use rustix::io::Errno;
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
fn parse_size(text: &str) -> Result<u64> {
    if luna_client::switch::is_unlimited(text) { Ok(NONE) } else { size::parse(text).map_err(|e| anyhow!("{e}, none")) }
}

/// Parses a number of files; `none`: no limit.
fn parse_count(text: &str) -> Result<u64> {
    let number = if luna_client::switch::is_unlimited(text) { Some(NONE) } else { text.parse().ok().filter(|n| *n < 1 << 48) };
    number.with_context(|| format!("'{text}' is not a number of files; examples: 1000, none"))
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
    let own = read(&dir)?.filter(|q| q.id.dir == ino);
    if args.remove {
        let own = own.with_context(|| format!("{shown} has no quota of its own"))?;
        return remove(&dir, own.id, &mount.dir);
    }
    if args.size.is_some() || args.files.is_some() {
        ensure!(dir != mount.dir || !mount.is_whole(), "cannot set a quota on the root of the volume; specify a directory below {shown}");
        if let Some(bytes @ 1..BLOCK_U64) = args.size {
            anyhow::bail!(
                "{bytes} bytes is less than a block, so nothing could be written there; add a unit, as in {bytes}G, or use 0 to forbid all data"
            );
        }
        set(&dir, own.as_ref(), args.size.map(|bytes| if bytes == NONE { NONE } else { bytes / BLOCK_U64 }), args.files)?;
    }
    show(&dir, args.json)
}

fn show(dir: &Path, is_json: bool) -> Result<()> {
    let mut all = Vec::new();
    if let Some(q) = read(dir)? {
        // it may belong to a directory above this one
        let at = dir.ancestors().find(|above| above.metadata().is_ok_and(|m| m.ino() == q.id.dir)).unwrap_or(dir);
        all.push((at.to_owned(), q));
    }
    let mut below = Vec::new();
    walk(dir, &mut |path, kind| {
        if kind.is_dir() {
            let ino = path.symlink_metadata().map_or(0, |m| m.ino());
            below.extend(read(path)?.filter(|q| q.id.dir == ino).map(|q| (path.to_owned(), q)));
        }
        Ok(true)
    })?;
    all.append(&mut below);
    if is_json {
        print_json(&Vec::from_iter(all.iter().map(|(dir, quota)| to_json(dir, quota))));
    } else if all.is_empty() {
        println!("no quota applies to {} or to a directory below it", escaped(dir));
    }
    for (dir, q) in all.iter().filter(|_| !is_json) {
        println!("{}: {}", escaped(dir), describe(q));
    }
    Ok(())
}

/// Sets the limits that are given, and counts what is there if that was not done completely.
fn set(dir: &Path, own: Option<&Quota>, blocks: Option<u64>, files: Option<u64>) -> Result<()> {
    let limit = |new: Option<u64>, old: Option<u64>| new.or(old).filter(|limit| *limit != NONE);
    let blocks = limit(blocks, own.and_then(|quota| quota.max_blocks));
    let files = limit(files, own.and_then(|quota| quota.max_files));
    let shown = escaped(dir);
    write(dir, QuotaRequest::Limit { blocks, files }).with_context(|| format!("cannot set the quota of {shown}"))?;
    if own.is_some_and(|q| !q.is_counting) {
        return Ok(());
    }
    let quota = read(dir)?.with_context(|| format!("the quota of {shown} was removed in the meantime"))?;
    join_all(dir, quota.id)?;
    write(dir, QuotaRequest::Counted).with_context(|| format!("cannot set the quota of {shown}"))
}

fn remove(dir: &Path, quota: QuotaId, mount: &Path) -> Result<()> {
    let above = dir.parent().map_or(Ok(None), read)?.map_or_default(|quota| quota.id);
    for attempt in 0..MAX_ATTEMPTS {
        join_all(dir, above)?;
        match write(dir, QuotaRequest::Remove) {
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
fn move_outliers(mount: &Path, from: QuotaId, quota: QuotaId) -> Result<()> {
    walk(mount, &mut |path, kind| {
        if kind.is_file() && read(path)?.is_some_and(|found| found.id == from) {
            match write(path, QuotaRequest::Join(quota)) {
                Err(_) if path.symlink_metadata().is_err() => {}
                done => done.with_context(|| format!("cannot take {} out of the quota", escaped(path)))?,
            }
        }
        Ok(true)
    })
}

/// Makes all below a directory count toward a quota.
fn join_all(dir: &Path, quota: QuotaId) -> Result<()> {
    let bar = ProgressBar::new_spinner().with_style(indicatif::ProgressStyle::with_template("counting files: {pos}")?);
    walk(dir, &mut |path, _| {
        bar.inc(1);
        match write(path, QuotaRequest::Join(quota)) {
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

/// One element of the JSON output. Sizes are in bytes.
#[derive(serde::Serialize)]
struct QuotaJson {
    dir: String,
    size: Option<u64>,
    files: Option<u64>,
    used_size: u64,
    used_files: u64,
    is_complete: bool,
}

fn to_json(dir: &Path, quota: &Quota) -> QuotaJson {
    QuotaJson {
        dir: dir.to_string_lossy().into_owned(),
        size: quota.max_blocks.map(|blocks| blocks * BLOCK_U64),
        files: quota.max_files,
        used_size: quota.used_blocks * BLOCK_U64,
        used_files: quota.used_files,
        is_complete: !quota.is_counting,
    }
}

fn describe(quota: &Quota) -> String {
    let size = |blocks: u64| size::human(blocks.saturating_mul(BLOCK_U64));
    let size_limit = quota.max_blocks.map_or_default(|blocks| format!(" of {}", size(blocks)));
    let file_limit = quota.max_files.map_or_default(|files| format!(" of {files}"));
    let note = if quota.is_counting { " (not all files are counted yet)" } else { "" };
    let unit = if quota.used_files == 1 && quota.max_files.is_none() { "file" } else { "files" };
    format!("{}{size_limit}, {}{file_limit} {unit}{note}", size(quota.used_blocks), quota.used_files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotas_are_parsed_and_printed() {
        assert_eq!(
            [parse_size("none"), parse_size("1G"), parse_count("none"), parse_count("7")].map(Result::ok),
            [NONE, 1 << 30, NONE, 7].map(Some)
        );
        assert!(parse_size("all").is_err() && parse_count("-1").is_err() && parse_count("1k").is_err());
        for (text, shown) in [
            ("9 5 262144 none 256 3 0", "1.0 MiB of 1.0 GiB, 3 files"),
            ("9 5 none 10 -1 3 1", "0 B, 3 of 10 files (not all files are counted yet)"),
        ] {
            assert_eq!(describe(&Quota::parse(text).expect("reads")), shown);
        }
        assert_eq!(Quota::parse("9 5 none none 1 1"), None);
    }
}
