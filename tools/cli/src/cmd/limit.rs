//! `luna limit`: the IOPS and throughput limits of an image (QoS). The limit is an extended attribute of the file, and the
//! daemon of each host follows it (`fs/src/file/qos/limit.rs`).

use crate::output::print_json;
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::lun_check::require_lun_of;
use luna_client::mounts;
use luna_client::qos::{describe, limit_of};
use luna_format::attribute::{LIMIT, Limit};
use rustix::{fs::XattrFlags, io::Errno};
use serde::Serialize;
use std::path::{Path, PathBuf};

/// Higher numbers limit nothing.
const MAX_RATE: u32 = 10_000_000;

/// Explains the command below its options.
const HELP: &str = "Without options, shows the current limits. Limits are stored with the image and take effect within a second on every \
host that has it open, even while a VM is running. They apply per host: if two hosts use the same image, each gets the full limit. \
Snapshots and clones start without limits. This command requires root.

An attached image (see 'luna attach') that has a limit does not use FUSE bypass; all of its I/O goes through FUSE.

Examples:
  luna limit /srv/vms/web.raw --iops 500 --mibs 50
  luna limit /srv/vms/web.raw --mibs none
  luna limit /srv/vms/web.raw";

/// `none` on the command line. Some people expect that 0 blocks all I/O, so that is explained.
const NONE: u32 = u32::MAX;

/// Arguments of `luna limit`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub struct LimitArgs {
    /// The disk image
    #[arg(value_name = "IMAGE")]
    pub disk: PathBuf,
    /// Maximum IOPS, reads and writes combined; 'none' or 0 removes this limit
    #[arg(long, value_name = "N", value_parser = parse)]
    pub iops: Option<u32>,
    /// Maximum throughput in MiB/s, reads and writes combined; 'none' or 0 removes this limit
    #[arg(long, value_name = "N", value_parser = parse)]
    pub mibs: Option<u32>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Parses a rate; 0 and [`NONE`] are no limit.
fn parse(text: &str) -> Result<u32> {
    let number = if luna_client::switch::is_unlimited(text) { Some(NONE) } else { text.parse().ok().filter(|n| *n <= MAX_RATE) };
    number.with_context(|| format!("'{text}' is not a limit; examples: 500, none"))
}

/// The output of `--json`.
#[derive(Serialize)]
struct LimitJson {
    iops: Option<u64>,
    mibs: Option<u64>,
}

/// Runs `luna limit`.
pub fn run(args: &LimitArgs) -> Result<()> {
    let shown = escaped(&args.disk);
    // for other users, the kernel hides the attribute
    ensure!(rustix::process::geteuid().is_root(), "only root can view or set the limits of {shown}");
    let _lun = require_lun_of(&args.disk, None)?;
    let disk = args.disk.canonicalize().with_context(|| format!("cannot find {shown}"))?;
    ensure!(mounts::above(&disk)?.is_some(), "{shown} is not on a Luna mount");
    ensure!(disk.is_file(), "{shown} is not a regular file");
    let mut limit = limit_of(&disk).with_context(|| format!("cannot read the limits of {shown}"))?;
    if args.iops.is_some() || args.mibs.is_some() {
        if [args.iops, args.mibs].contains(&Some(0)) {
            eprintln!("luna: 0 removes the limit, as 'none' does; the lowest limit is 1");
        }
        let new = |given: Option<u32>, old| given.map_or(old, |n| if n == NONE { 0 } else { u64::from(n) });
        limit = Limit { iops: new(args.iops, limit.iops), mibs: new(args.mibs, limit.mibs) };
        if let Err(error) = store(&disk, limit) {
            luna_client::file_flags::require_unprotected(&disk)?;
            return Err(error).with_context(|| format!("cannot set the limits of {shown}"));
        }
    }
    if args.json {
        let value = |n: u64| (n > 0).then_some(n);
        print_json(&LimitJson { iops: value(limit.iops), mibs: value(limit.mibs) });
    } else {
        println!("{shown}: {}", describe(limit));
    }
    Ok(())
}

fn store(disk: &Path, limit: Limit) -> Result<()> {
    let done = if limit == Limit::default() {
        rustix::fs::removexattr(disk, LIMIT)
    } else {
        rustix::fs::setxattr(disk, LIMIT, limit.to_string().as_bytes(), XattrFlags::empty())
    };
    match done {
        Ok(()) | Err(Errno::NODATA) => Ok(()),
        Err(Errno::NOSPC) => bail!("the volume is full, or the file has too many extended attributes"),
        Err(e) => Err(e.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_parsed_stored_and_printed() {
        assert_eq!(["500", "none", "0"].map(|text| parse(text).ok()), [500, NONE, 0].map(Some));
        for text in ["", "-1", "5k", "all", "99999999999"] {
            assert!(parse(text).is_err(), "{text}");
        }
        for (iops, mibs, stored, shown) in [
            (500, 50, "iops=500 mibs=50", "500 IOPS, 50 MiB/s"),
            (500, 0, "iops=500", "500 IOPS"),
            (0, 50, "mibs=50", "50 MiB/s"),
            (0, 0, "", "no limit"),
        ] {
            let limit = Limit { iops, mibs };
            assert_eq!((limit.to_string().as_str(), describe(limit).as_str()), (stored, shown));
            assert_eq!(Limit::parse(stored.as_bytes()), limit);
        }
    }
}
