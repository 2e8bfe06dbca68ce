//! `luna defrag`: rewrites the fragmented parts of disk images. The daemon does the work step by step (`fs/src/mount/defrag.rs`) and keeps no
//! state, so this command can be interrupted at any time.

use super::fragmentation::{requests_per_mib, survey, visit_images};
use super::versions::attribute::hosts_that_write;
use crate::{control, lun_check::require_lun_of, mounts, size, size::human};
use anyhow::{Context, Result, bail, ensure};
use indicatif::ProgressBar;
use luna_control::{Command, reply::Defragmented};
use luna_format::attribute::Fragmentation;
use serde_json::{Value, json};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Arguments of `luna defrag`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Afterwards, reading 1 MiB of an image takes at most two requests to the LUN. Data that is shared with snapshots or \
clones is copied, so it needs new space until they are deleted, and it counts as changed for the next incremental backup. The command prints \
both amounts first. You can interrupt it and run it again. A VM keeps running; run the command on its host, because from another host every \
step makes the VM wait.

Examples:
  luna defrag --dry-run /srv/vms
  luna defrag /srv/vms/web.raw --rate 50M"
)]
pub struct DefragArgs {
    /// A disk image, or a directory with images at any depth
    #[arg(required = true, value_name = "IMAGE|DIR")]
    pub paths: Vec<PathBuf>,
    /// Copy at most this much per second; 0 means no limit
    #[arg(long, value_name = "SIZE", default_value = "100M", value_parser = parse_rate)]
    pub rate: u64,
    /// Only print what it would copy, and what that would cost
    #[arg(long)]
    pub dry_run: bool,
    /// Print JSON, with sizes in bytes
    #[arg(long)]
    pub json: bool,
}

/// Time limit for a step. It may wait for the recovery of a failed host.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
/// A step copies up to 8 MiB, so a lower rate would mean pauses of many seconds. It is more likely a number without its unit.
const MIN_RATE: u64 = 1 << 20;
/// This part of the volume stays free for the VMs.
const HEADROOM_DIVISOR: u64 = 50;

struct Image {
    path: PathBuf,
    /// The mount point of its volume.
    dir: PathBuf,
    ino: u64,
    before: Fragmentation,
    moved_bytes: u64,
    error: Option<String>,
}

fn parse_rate(text: &str) -> Result<u64, String> {
    let rate = if text == "0" { 0 } else { size::parse(text)? };
    if rate == 0 || rate >= MIN_RATE { Ok(rate) } else { Err("the minimum is 1M; 0 means no limit".into()) }
}

/// Runs the command.
pub fn run(args: &DefragArgs) -> Result<()> {
    let _luns = args.paths.iter().map(|path| require_lun_of(path, None)).collect::<Result<Vec<_>>>()?;
    let mut images = examine(&args.paths)?;
    let mut total = Fragmentation::default();
    images.iter().for_each(|image| total += image.before);
    if !args.json {
        print_plan(&images, total);
    }
    if !args.dry_run {
        let bar = ProgressBar::new(total.fragmented_bytes).with_style(super::bar_style("defragmenting"));
        for image in images.iter_mut().filter(|image| image.before.fragmented_bytes > 0) {
            let end = bar.position() + image.before.fragmented_bytes;
            if let Err(error) = defragment(image, args.rate, &bar) {
                bar.suspend(|| eprintln!("luna: cannot defragment {}: {error:#}", image.path.display()));
                image.error = Some(format!("{error:#}"));
            }
            bar.set_position(end);
        }
        bar.finish_and_clear();
    }
    if args.json {
        println!("{}", images.iter().map(to_json).collect::<Value>());
    } else if !args.dry_run && total.fragmented_bytes > 0 {
        println!("Copied {}.", human(images.iter().map(|image| image.moved_bytes).sum()));
    }
    let failed = images.iter().filter(|image| image.error.is_some()).count();
    ensure!(failed == 0, "{failed} of {} images could not be defragmented completely", images.len());
    Ok(())
}

/// Surveys the named images, and those in the named directories. There, snapshots and files that are deleted meanwhile are left out.
fn examine(paths: &[PathBuf]) -> Result<Vec<Image>> {
    let mut images = Vec::new();
    for top in paths {
        let is_dir = top.metadata().with_context(|| format!("cannot read {}", top.display()))?.is_dir();
        // A symbolic link may lead to another volume, where the inode numbers mean something else.
        let resolved = top.canonicalize().with_context(|| format!("cannot find {}", top.display()))?;
        let mount = mounts::above(&resolved)?.with_context(|| format!("{} is not on a Luna mount", top.display()))?;
        let mut files = Vec::new();
        if is_dir {
            visit_images(top, &mut |path| {
                files.push(path);
                true
            })?;
        } else {
            files.push(top.clone());
        }
        let bar = ProgressBar::new(files.len() as u64).with_style(super::bar_style("examining"));
        for path in bar.wrap_iter(files.into_iter()) {
            let (report, ino) = match survey(&path, |_| bar.tick()).and_then(|report| Ok((report, path.metadata()?.ino()))) {
                Err(_) if is_dir && !path.exists() => continue,
                other => other?,
            };
            match report.is_snapshot {
                true if is_dir => {}
                true => bail!("{} is a snapshot, which cannot be changed; defragment its image instead", path.display()),
                false => images.push(Image { path, dir: mount.dir.clone(), ino, before: report.found, moved_bytes: 0, error: None }),
            }
        }
        bar.finish_and_clear();
    }
    Ok(images)
}

fn print_plan(images: &[Image], total: Fragmentation) {
    if total.fragmented_bytes == 0 {
        return println!("Nothing is fragmented.");
    }
    println!("{:>9} {:>11} {:>11} {:>11}  IMAGE", "EXTENTS", "READS/MiB", "TO COPY", "NEW SPACE");
    for Image { path, before, .. } in images.iter().filter(|image| image.before.fragmented_bytes > 0) {
        let requests = requests_per_mib(before.read_requests, before.data_bytes).unwrap_or(0.0);
        let copied = human(before.fragmented_bytes);
        println!("{:>9} {requests:>11.1} {copied:>11} {:>11}  {}", before.extents, human(before.shared_bytes), path.display());
    }
    match total.shared_bytes {
        0 => println!(
            "None of this data is shared, so copying it takes no more space on the volume and adds nothing to the next incremental backup."
        ),
        shared => {
            println!("Snapshots and clones keep the old copy of {}. That much more space is needed until they are deleted,", human(shared));
            println!("and the next incremental backup grows by up to as much.");
        }
    }
}

fn defragment(image: &mut Image, rate: u64, bar: &ProgressBar) -> Result<()> {
    // While the image is open, no other file can get its inode number.
    let file = File::open(&image.path)?;
    ensure!(file.metadata()?.ino() == image.ino, "it was replaced by another file; run the command again");
    require_space(&file, image.before.shared_bytes)?;
    let writers = hosts_that_write(std::slice::from_ref(&image.path));
    let status = control::status(&image.dir)?;
    if let Some(host) =
        writers.iter().find(|host| status.members.iter().any(|member| member.name == **host && Some(member.slot) != status.slot))
    {
        let path = image.path.display();
        bar.suspend(|| {
            eprintln!("luna: warning: {path} is in use on {host}, and its VM waits during each step; better run the command there")
        });
    }
    let mut next = Some(0);
    while let Some(offset) = next {
        let begun = Instant::now();
        let step = control::ask_recent::<Defragmented>(&image.dir, &Command::Defrag { ino: image.ino, offset }, STEP_TIMEOUT)?;
        image.moved_bytes += step.moved_bytes;
        bar.inc(step.moved_bytes);
        next = step.next;
        if rate > 0 {
            std::thread::sleep(Duration::from_secs_f64(step.moved_bytes as f64 / rate as f64).saturating_sub(begun.elapsed()));
        }
    }
    Ok(())
}

/// Fails at once if copying the shared data would fill the volume. The daemon checks again before each step.
fn require_space(image: &File, shared_bytes: u64) -> Result<()> {
    let volume = rustix::fs::fstatvfs(image)?;
    let free = volume.f_bavail * volume.f_frsize;
    let headroom = volume.f_blocks * volume.f_frsize / HEADROOM_DIVISOR;
    ensure!(
        shared_bytes == 0 || shared_bytes + headroom < free,
        "it needs {}, which would fill the volume ({} free); delete snapshots, then run the command again",
        human(shared_bytes),
        human(free)
    );
    Ok(())
}

fn to_json(image: &Image) -> Value {
    json!({
        "file": image.path.to_string_lossy(),
        "extents": image.before.extents,
        "data_bytes": image.before.data_bytes,
        "read_requests": image.before.read_requests,
        "fragmented_bytes": image.before.fragmented_bytes,
        "shared_bytes": image.before.shared_bytes,
        "moved_bytes": image.moved_bytes,
        "error": image.error,
    })
}
