//! `luna defrag`: rewrites the fragmented parts of disk images. The daemon does the work step by step (`fs/src/mount/defrag`) and keeps no
//! state, so this command can be interrupted at any time.

use crate::output::print_json;
use crate::output::table::{self, fitted, right};
use crate::output::terminal::bar_style;
use anyhow::{Context, Result, anyhow, bail, ensure};
use indicatif::ProgressBar;
use luna_client::escape::escaped;
use luna_client::fragmentation::{requests_per_mib, survey};
use luna_client::images::Policy;
use luna_client::lun_check::require_lun_of;
use luna_client::size::{self, human};
use luna_client::snapshots::attribute::hosts_that_write;
use luna_client::{daemon, mounts};
use luna_control::{Command, reply::Defragmented};
use luna_format::attribute::Fragmentation;
use luna_format::image::MIN_IMAGE_BYTES;
use luna_format::pressure::MIN_FREE_PERCENT_FOR_REQUESTED_DEFRAG;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Arguments of `luna defrag`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Afterwards, reading 1 MiB of an image takes at most two requests to the LUN, if the volume has long free runs. Data that is shared with snapshots or \
clones is copied, so it needs new space until they are deleted, and 'luna diff' lists it as changed. The command prints \
upper limits for both first. On a volume that is too full for that, use --in-place. You can interrupt it and run it again. A VM keeps running; run the command on its host, because from another host every \
step makes the VM wait.

Examples:
  luna defrag --dry-run /srv/vms
  luna defrag /srv/vms/web.raw --rate 50M"
)]
pub struct DefragArgs {
    /// A disk image, or a directory with images at any depth
    #[arg(required = true, value_name = "IMAGE|DIR")]
    pub paths: Vec<PathBuf>,
    /// Copy at most this much per second (at least 1M); 0 means no limit
    #[arg(long, value_name = "SIZE", default_value = "100M", value_parser = parse_rate)]
    pub rate: u64,
    /// Only copy displaced blocks back into the gaps that deleted snapshots have left; this needs little space
    #[arg(long)]
    pub in_place: bool,
    /// Only print what it would copy, and what that would cost
    #[arg(long)]
    pub dry_run: bool,
    /// Print JSON, with sizes in bytes
    #[arg(long)]
    pub json: bool,
}

/// Time limit for a step. It may wait for the recovery of a failed host.
const STEP_TIMEOUT: Duration = Duration::from_mins(10);
/// A step copies up to 8 MiB, so a lower rate would mean pauses of many seconds. It is more likely a number without its unit.
const MIN_RATE: u64 = 1 << 20;
/// Blocks that have returned home vacate the homes of others, so `--in-place` goes over an image up to this many times.
const MAX_SWEEPS: usize = 3;
/// statfs(2) takes up to this long to show a raised quota, or the space of a snapshot that was just deleted.
const SPACE_DELAY: Duration = Duration::from_secs(4);

struct Image {
    path: PathBuf,
    /// The mount point of its volume.
    dir: PathBuf,
    ino: u64,
    before: Fragmentation,
    moved_bytes: u64,
    error: Option<String>,
}

fn parse_rate(text: &str) -> Result<u64> {
    let rate = if text == "0" { 0 } else { size::parse(text)? };
    if rate == 0 || rate >= MIN_RATE { Ok(rate) } else { Err(anyhow!("the minimum is 1M; 0 means no limit")) }
}

/// An image in the JSON output. Its layout is that before the run.
#[derive(Serialize)]
struct ImageJson {
    file: String,
    extents: u64,
    data_bytes: u64,
    read_requests: u64,
    fragmented_bytes: u64,
    shared_bytes: u64,
    moved_bytes: u64,
    error: Option<String>,
}

/// Runs the command.
pub fn run(args: &DefragArgs) -> Result<()> {
    let _luns = args.paths.iter().map(|path| require_lun_of(path, None)).collect::<Result<Vec<_>>>()?;
    let space_deadline = Instant::now() + SPACE_DELAY;
    let mut images = examine(&args.paths)?;
    let mut total = Fragmentation::default();
    images.iter().for_each(|image| total += image.before);
    if !args.json {
        print_plan(&images, total, args);
    }
    if args.dry_run && !args.in_place {
        warn_about_space(&images, space_deadline);
    }
    if !args.dry_run {
        let bar = ProgressBar::new(total.fragmented_bytes).with_style(bar_style("defragmenting"));
        for image in images.iter_mut().filter(|image| image.before.fragmented_bytes > 0 || image.before.has_oversized_tree()) {
            let end = bar.position() + image.before.fragmented_bytes;
            if let Err(error) = defragment(image, args, space_deadline, &bar) {
                bar.suspend(|| eprintln!("luna: cannot defragment {}: {error:#}", escaped(&image.path)));
                image.error = Some(format!("{error:#}"));
            }
            bar.set_position(end);
        }
        bar.finish_and_clear();
    }
    if args.json {
        print_json(&images.iter().map(to_json).collect::<Vec<_>>());
    } else if !args.dry_run && total.fragmented_bytes > 0 {
        println!("Copied {}.", human(images.iter().map(|image| image.moved_bytes).sum()));
    }
    let failed = images.iter().filter(|image| image.error.is_some()).count();
    ensure!(failed == 0, "{failed} of {} images could not be defragmented completely", images.len());
    Ok(())
}

/// Surveys the named images, and those in the named directories, once each. Files that are deleted from a directory meanwhile are left out.
/// So are snapshots, which a pattern like `web.raw*` matches too, unless nothing else was named.
fn examine(paths: &[PathBuf]) -> Result<Vec<Image>> {
    let mut images = Vec::new();
    let mut seen = BTreeSet::new();
    let mut named_snapshots = 0;
    for top in paths {
        let is_dir = top.metadata().with_context(|| format!("cannot read {}", escaped(top)))?.is_dir();
        // A symbolic link may lead to another volume, where the inode numbers mean something else.
        let resolved = top.canonicalize().with_context(|| format!("cannot find {}", escaped(top)))?;
        let mount = mounts::above(&resolved)?.with_context(|| format!("{} is not on a Luna mount", escaped(top)))?;
        let files: Vec<PathBuf> =
            if is_dir { Policy::LargeFiles.find(top).map(|file| Ok(file?.path)).collect::<Result<_>>()? } else { vec![top.clone()] };
        let bar = ProgressBar::new(files.len() as u64).with_style(bar_style("examining"));
        for path in bar.wrap_iter(files.into_iter()) {
            let (report, ino) = match survey(&path, |_| bar.tick()).and_then(|report| Ok((report, path.metadata()?.ino()))) {
                Err(_) if is_dir && !path.exists() => continue,
                other => other?,
            };
            named_snapshots += usize::from(report.is_snapshot && !is_dir);
            ensure!(
                named_snapshots < paths.len(),
                "{} is a snapshot, which cannot be changed; defragment its image instead",
                escaped(&path)
            );
            if !report.is_snapshot && seen.insert((mount.dir.clone(), ino)) {
                images.push(Image { path, dir: mount.dir.clone(), ino, before: report.found, moved_bytes: 0, error: None });
            }
        }
        bar.finish_and_clear();
    }
    Ok(images)
}

fn print_plan(images: &[Image], total: Fragmentation, args: &DefragArgs) {
    let oversized: Vec<&Image> = images.iter().filter(|image| image.before.has_oversized_tree()).collect();
    for Image { path, before, .. } in &oversized {
        println!("{} stores {} extents, although its data has only {}.", escaped(path), before.stored_extents, before.extents);
    }
    if total.fragmented_bytes == 0 && !oversized.is_empty() {
        return println!("Merging them copies no data. With --in-place, those that snapshots share are left out.");
    }
    if total.fragmented_bytes == 0 && args.paths.iter().any(|path| path.is_dir()) {
        return println!("No image of {} or more is fragmented.", human(MIN_IMAGE_BYTES));
    }
    if total.fragmented_bytes == 0 {
        return println!("Nothing is fragmented.");
    }
    let rows = images.iter().filter(|image| image.before.fragmented_bytes > 0).map(|Image { path, before, .. }| {
        let requests = requests_per_mib(before.read_requests, before.data_bytes).unwrap_or(0.0);
        [before.extents.to_string(), format!("{requests:.1}"), human(before.fragmented_bytes), human(before.shared_bytes), escaped(path)]
    });
    let number = |title| right(title, 11).tight();
    if args.in_place {
        // The survey prices a full rewrite. Which blocks can return to a gap is known only when each step runs.
        let rows = rows.map(|[extents, requests, fragmented, _, image]| [extents, requests, fragmented, image]);
        table::print([right("EXTENTS", 9), number("READS/MiB"), number("FRAGMENTED"), fitted("IMAGE")], rows);
        println!("With --in-place, only displaced blocks are copied. How many can be moved is not known in advance.");
        if total.shared_bytes > 0 {
            println!("Those that snapshots or clones share need new space, and 'luna diff' lists them as changed.");
        }
        return;
    }
    table::print([right("EXTENTS", 9), number("READS/MiB"), number("TO COPY"), number("NEW SPACE"), fitted("IMAGE")], rows);
    match total.shared_bytes {
        0 => println!(
            "None of this data is shared, so copying it takes no more space on the volume and adds nothing to the next incremental backup."
        ),
        shared => {
            println!("Snapshots and clones keep the old copy of {}. That much more space is needed until they are deleted,", human(shared));
            println!("and 'luna diff' lists it as changed.");
        }
    }
}

fn defragment(image: &mut Image, args: &DefragArgs, space_deadline: Instant, bar: &ProgressBar) -> Result<()> {
    // While the image is open, no other file can get its inode number.
    let file = File::open(&image.path)?;
    ensure!(file.metadata()?.ino() == image.ino, "it was replaced by another file; run the command again");
    if !args.in_place {
        wait_for_space(&file, image.before.shared_bytes, space_deadline)?;
    }
    let writers = hosts_that_write(std::slice::from_ref(&image.path));
    let status = daemon::status(&image.dir)?;
    if let Some(host) =
        writers.iter().find(|host| status.members.iter().any(|member| member.name == **host && Some(member.slot) != status.slot))
    {
        let path = escaped(&image.path);
        bar.suspend(|| {
            eprintln!("luna: warning: {path} is in use on {host}, and its VM waits during each step; better run the command there")
        });
    }
    for _ in 0..if args.in_place { MAX_SWEEPS } else { 1 } {
        let moved_before = image.moved_bytes;
        sweep(image, args, bar)?;
        if image.moved_bytes == moved_before {
            break;
        }
    }
    let after = survey(&image.path, |_| bar.tick())?.found;
    if image.before.has_oversized_tree() && !args.json {
        let path = escaped(&image.path);
        let rest = match (after.has_oversized_tree(), args.in_place) {
            (false, _) => "",
            (true, true) => " More may be merged without --in-place, or once snapshots are deleted.",
            (true, false) => " More can be merged once snapshots are deleted.",
        };
        bar.suspend(|| println!("The number of stored extents of {path} is now {}.{rest}", after.stored_extents));
    }
    if let Some(requests) = requests_per_mib(after.read_requests, after.data_bytes).filter(|_| after.fragmented_bytes > 0 && !args.json) {
        let path = escaped(&image.path);
        bar.suspend(|| println!("{path} still takes {requests:.1} reads per MiB; more can be repaired once snapshots are deleted."));
    }
    Ok(())
}

/// Runs the steps from the beginning of an image to its end.
fn sweep(image: &mut Image, args: &DefragArgs, bar: &ProgressBar) -> Result<()> {
    let ino = image.ino;
    let rate = args.rate;
    let mut unreadable = None;
    let mut next = Some(0);
    while let Some(offset) = next {
        let begun = Instant::now();
        let command = if args.in_place { Command::DefragInPlace { ino, offset } } else { Command::Defrag { ino, offset } };
        let step = daemon::ask_recent::<Defragmented>(&image.dir, &command, STEP_TIMEOUT)?;
        unreadable = unreadable.or(step.fields.unreadable);
        image.moved_bytes += step.moved_bytes;
        bar.inc(step.moved_bytes);
        next = step.next;
        if rate > 0 {
            std::thread::sleep(Duration::from_secs_f64(step.moved_bytes as f64 / rate as f64).saturating_sub(begun.elapsed()));
        }
    }
    if let Some(offset) = unreadable {
        bail!("the LUN cannot read the MiB at byte {offset}, so that part was skipped; check the storage, and restore the image");
    }
    Ok(())
}

/// Names the images that a real run would refuse, because they and those before them need too much space.
fn warn_about_space(images: &[Image], deadline: Instant) {
    // The key is the mount point and the size that statfs(2) reports, which tells most quotas apart.
    let mut planned = BTreeMap::<(&Path, u64), u64>::new();
    for image in images.iter().filter(|image| image.before.shared_bytes > 0) {
        // An image that has been deleted since the survey needs nothing.
        let Ok(file) = File::open(&image.path) else { continue };
        let size = rustix::fs::fstatvfs(&file).map_or(0, |space| space.f_blocks);
        let bytes = planned.entry((&image.dir, size)).or_default();
        match wait_for_space(&file, *bytes + image.before.shared_bytes, deadline) {
            Ok(()) => *bytes += image.before.shared_bytes,
            Err(error) => {
                let others = if *bytes > 0 { "together with the images before it, " } else { "" };
                eprintln!("luna: warning: {} would be refused: {others}{error:#}", escaped(&image.path));
            }
        }
    }
}

fn wait_for_space(image: &File, shared_bytes: u64, deadline: Instant) -> Result<()> {
    while require_space(image, shared_bytes).is_err() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(200));
    }
    require_space(image, shared_bytes)
}

/// Fails if copying the shared data would fill the volume, or the quota that statfs(2) reports in its place. The daemon checks again before
/// each step.
fn require_space(image: &File, shared_bytes: u64) -> Result<()> {
    let space = rustix::fs::fstatvfs(image)?;
    let headroom = space.f_blocks * space.f_frsize / 100 * MIN_FREE_PERCENT_FOR_REQUESTED_DEFRAG;
    let available = (space.f_bavail * space.f_frsize).saturating_sub(headroom);
    ensure!(
        shared_bytes == 0 || shared_bytes < available,
        "it needs {}, but the volume or its quota has only {} beyond the {MIN_FREE_PERCENT_FOR_REQUESTED_DEFRAG}% that stay free for VMs; \
         use --in-place, raise the quota with 'luna quota', or delete snapshots and wait until 'df' shows their space",
        human(shared_bytes),
        human(available)
    );
    Ok(())
}

fn to_json(image: &Image) -> ImageJson {
    ImageJson {
        file: image.path.to_string_lossy().into_owned(),
        extents: image.before.extents,
        data_bytes: image.before.data_bytes,
        read_requests: image.before.read_requests,
        fragmented_bytes: image.before.fragmented_bytes,
        shared_bytes: image.before.shared_bytes,
        moved_bytes: image.moved_bytes,
        error: image.error.clone(),
    }
}
