//! `luna restore`: turns a recovery point into disk images, for a failover, a failback or a test.
//!
//! Invariants:
//! - No content is lost: an image is replaced only after a snapshot of it is durable.
//! - The new epoch is durable before the first image is touched, so the old site is refused from then on.

use super::catalog::{Catalog, Point, describe, new_set_id, snapshot_name, this_site};
use super::decision::NeedsDecision;
use super::list::{self, At};
use super::report::{Role, Status, register, whole_mount};
use super::store::{Store, split_at_existing};
use crate::cmd::versions::{
    attribute::path_of,
    changes::Changes,
    names::dir_of,
    new_file::{self, NewFile, make_durable},
    source::Source,
    users,
};
use crate::escape::{escaped, print_json};
use crate::lun_check::{Patience, require_lun_of};
use anyhow::{Context, Result, ensure};
use luna_replication::{manifest::Image, primary::SetState};
use rustix::io::Errno;
use serde_json::json;
use std::{
    fs::File,
    io::ErrorKind,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// The kernel tells the daemon about a close only after the process has exited.
const CLOSE_DELAY: Duration = Duration::from_secs(1);

/// Arguments of `luna restore`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Creates the images of the newest recovery point instantly, as clones. They get the paths that they had on the other site, \
relative to the mount point. This site becomes the primary one, and refuses further recovery points from the other site. For a test that leaves \
replication running, use --into.

If the command is interrupted, run it again.

Examples:
  luna restore /srv/vms/replica/100 --list
  luna restore /srv/vms/replica/100 --into /srv/vms/test
  luna restore /srv/vms/replica/100 --at '2026-12-22 10:15' --replace"
)]
pub struct RestoreArgs {
    /// The replica directory
    pub dir: PathBuf,
    /// List the recovery points, and change nothing
    #[arg(long, conflicts_with_all = ["at", "into", "replace", "force"])]
    pub list: bool,
    /// Use the recovery point with this name, or the newest one that is not later than this time
    #[arg(long, value_name = "TIME", value_parser = At::parse)]
    pub at: Option<At>,
    /// Create test copies in this directory, and do not fail over
    #[arg(long, value_name = "DIR")]
    pub into: Option<PathBuf>,
    /// Replace existing images, and keep the content of each as a snapshot IMAGE@before-NAME
    #[arg(long)]
    pub replace: bool,
    /// Restore even if the other site may have newer data, or if the paths are new to the set
    #[arg(long, conflicts_with = "into")]
    pub force: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub patience: Patience,
}

#[derive(Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
enum Action {
    Created,
    Replaced,
    Unchanged,
}

/// What happens to one image.
struct Step {
    snapshot: PathBuf,
    image: PathBuf,
    mode: u32,
    action: Action,
    kept_as: Option<PathBuf>,
}

/// Runs the command.
pub fn run(args: &RestoreArgs) -> Result<()> {
    let _lun = require_lun_of(&args.dir, Some(args.patience))?;
    let store = Store::open(&args.dir)?;
    if args.list {
        return list::print(&store, args.json);
    }
    let mut catalog = Catalog::default();
    // The lock would leave its file in a directory that was named by mistake.
    if catalog.points(&store)?.is_empty() {
        list::choose(&store, &[], None)?;
    }
    let lock = store.lock_state()?;
    let points = catalog.points(&store)?;
    let point = list::choose(&store, &points, args.at.as_ref())?;
    if args.into.is_some() {
        let mut steps = plan(args, &store, point)?;
        apply(&mut steps, point)?;
        print(args, point, &steps);
        return Ok(());
    }
    let mut state = lock.read_or_create_state(&points, &new_set_id(), &point.manifest.primary)?;
    if !args.force {
        require_no_doubt(&store, &state, point, args.at.is_none())?;
    }
    let mut steps = plan(args, &store, point)?;
    warn_of_dropped_images(&points, point);
    state.remember_paths(point.paths());
    let takes_over = state.primary.volume != store.volume;
    state.begin_restore(this_site(&store, 0));
    lock.write_state(&state)?;
    apply(&mut steps, point).context("the restore is incomplete; remove the cause, and run the command again")?;
    state.is_restoring = false;
    lock.write_state(&state)?;
    print(args, point, &steps);
    // The images are usable even if any of this fails.
    if takes_over {
        let _ = lock.update_status(|status| *status = Status::default());
    }
    let _ = register(&store);
    let _ = super::incoming::discard_if_idle(&store);
    Ok(())
}

/// Fails if the recovery point may be stale, or if it names paths that the set has never had. A stolen sender key could otherwise choose which
/// files root creates or replaces.
fn require_no_doubt(store: &Store, state: &SetState, point: &Point, is_newest: bool) -> Result<()> {
    let mut doubts = Vec::new();
    if let Some(successor) = &state.successor {
        doubts.push(format!(
            "the other site took over {}, and none of its recovery points has arrived here, so this would restore stale data; run 'luna send' there \
            first, unless that site is lost",
            describe(successor)
        ));
    } else if state.role(&store.volume) == Role::Primary && point.manifest.primary.is_same(&state.primary) {
        doubts.push("this recovery point was taken at this site, so it has none of the other site's changes; to fail back, run 'luna send' there first".into());
    } else if state.role(&store.volume) == Role::Primary && state.confirmed_ms.is_some() && is_newest {
        // The sender has deleted its own recovery points for lack of space.
        doubts.push(
            "this site has sent newer data than this recovery point holds; to fail back, run 'luna restore' at the other site".into(),
        );
    }
    let root = whole_mount(store)?;
    for path in point.paths().filter(|path| !state.known_paths.iter().any(|known| known == path)) {
        let image = root.join(path);
        if !state.known_paths.iter().any(|known| Path::new(known).parent() == Path::new(path).parent()) {
            doubts.push(format!("{} is in another directory than the set's earlier images", escaped(&image)));
        } else if image.symlink_metadata().is_ok() {
            doubts.push(format!("{} exists, and has not belonged to this set so far", escaped(&image)));
        }
    }
    ensure!(doubts.is_empty(), NeedsDecision(format!("{}. To restore anyway, add --force", doubts.join("; "))));
    Ok(())
}

/// Somebody may have sent only some disks of the VM by hand.
fn warn_of_dropped_images(points: &[Point], point: &Point) {
    let previous = points.iter().take_while(|other| other.name() != point.name()).last();
    for path in previous.into_iter().flat_map(Point::paths).filter(|path| !point.paths().any(|other| other == *path)) {
        eprintln!("luna: {} is in the previous recovery point, but not in this one; use --at if the VM needs it", escaped(path));
    }
}

/// Finds every obstacle that can be known before the first change.
fn plan(args: &RestoreArgs, store: &Store, point: &Point) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    for (entry, file) in point.manifest.images.iter().zip(point.open_all(store)?) {
        let snapshot = store.path.join(snapshot_name(&entry.name, point.name()));
        let image = destination(args, store, entry)?;
        let shown = escaped(&image);
        let (existing, _) = split_at_existing(dir_of(&image))?;
        let is_same_mount = Source::open(&snapshot)?.require_mount_of(&existing).is_ok();
        ensure!(is_same_mount, "{shown} would not be on the volume of {}, so it cannot be a clone", escaped(&store.path));
        ensure!(!image.starts_with(&store.path), "{shown} would be in the replica directory; choose another directory with --into");
        let action = match image.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => Action::Created,
            found => {
                let metadata = found.with_context(|| format!("cannot read {shown}"))?;
                ensure!(metadata.is_file(), "{shown} exists, but is not a regular file; move it away");
                if is_unchanged(&file, &image)? { Action::Unchanged } else { Action::Replaced }
            }
        };
        if action == Action::Replaced {
            ensure!(args.replace, "{shown} exists with other content; use --replace, which keeps that content as a snapshot");
            crate::file_flags::require_unprotected(&image)?;
            require_unused(&image)?;
        }
        steps.push(Step { snapshot, image, mode: entry.mode, action, kept_as: None });
    }
    Ok(steps)
}

fn destination(args: &RestoreArgs, store: &Store, entry: &Image) -> Result<PathBuf> {
    if let Some(directory) = &args.into {
        let (existing, missing) = split_at_existing(directory)?;
        let copy = existing.join(missing).join(&entry.name);
        let is_real_path = store.mount.path_from_root(&copy) == Path::new(&entry.path);
        ensure!(
            !is_real_path,
            "{} is the image's real path; choose another directory for a test, or omit --into to fail over",
            escaped(&copy)
        );
        return Ok(copy);
    }
    // The other site has chosen this path.
    let image = whole_mount(store)?.join(&entry.path);
    let (existing, missing) = split_at_existing(dir_of(&image))?;
    let is_direct = existing.join(missing) == dir_of(&image) && !dir_of(&image).ancestors().any(Path::is_symlink);
    ensure!(is_direct, "the path {} contains a symbolic link; replace it by a directory", escaped(&image));
    Ok(image)
}

/// Whether an image shares all its blocks with this snapshot.
fn is_unchanged(snapshot: &File, image: &Path) -> Result<bool> {
    let size = image.metadata()?.len();
    match Changes::between(&path_of(snapshot), image, size) {
        Err(error) if error.downcast_ref() == Some(&Errno::INVAL) => Ok(false),
        changes => Ok(changes?.next().transpose()?.is_none() && snapshot.metadata()?.len() == size),
    }
}

/// Only root can ask. For other users, the rollback itself refuses an image that is in use.
fn require_unused(image: &Path) -> Result<()> {
    let deadline = Instant::now() + CLOSE_DELAY;
    while rustix::process::geteuid().is_root() {
        let users = users::find(image, false)?;
        let Some(host) = users::other_hosts(&users).or(users.is_open_here.then(|| "this host".to_owned())) else { break };
        ensure!(Instant::now() < deadline, "{} is in use on {host}: stop its VM, and detach it if it is attached", escaped(image));
        std::thread::sleep(CLOSE_DELAY / 10);
    }
    Ok(())
}

fn apply(steps: &mut [Step], point: &Point) -> Result<()> {
    for step in steps.iter_mut().filter(|step| step.action == Action::Replaced) {
        step.kept_as = Some(keep_content(&step.image, point)?);
    }
    for step in steps.iter() {
        let snapshot = Source::open(&step.snapshot)?;
        let directory = dir_of(&step.image);
        match step.action {
            Action::Created => {
                std::fs::create_dir_all(directory).with_context(|| format!("cannot create {}", escaped(directory)))?;
                let mut file = NewFile::create("clone", &snapshot, step.image.clone())?;
                file.fill(&snapshot)?;
                // No image is a program.
                file.set_mode(step.mode & 0o666)?;
                file.publish()?;
                NewFile::keep([file]);
            }
            Action::Replaced => crate::cmd::rollback::roll_back(&step.image, &step.snapshot, &snapshot.token()?)?,
            Action::Unchanged => {}
        }
    }
    new_file::remove_left(steps.iter().map(|step| dir_of(&step.image)));
    steps.last().map_or(Ok(()), |step| make_durable(&step.image))
}

/// Takes the snapshot `IMAGE@before-POINT`, unless an interrupted run has done so.
fn keep_content(image: &Path, point: &Point) -> Result<PathBuf> {
    let source = Source::open(image)?;
    let mut number = 1;
    let target = loop {
        let suffix = if number == 1 { String::new() } else { format!("-{number}") };
        let mut name = image.as_os_str().to_owned();
        name.push(format!("@before-{}{suffix}", point.name()));
        let target = PathBuf::from(name);
        match target.symlink_metadata() {
            Err(_) => break target,
            Ok(found) if found.is_file() && is_unchanged(&File::open(&target)?, image)? => return Ok(target),
            Ok(_) => number += 1,
        }
    };
    let mut file = NewFile::create("snapshot", &source, target.clone())?;
    file.fill(&source)?;
    file.give_rights(&source)?;
    file.publish()?;
    make_durable(&target)?;
    NewFile::keep([file]);
    Ok(target)
}

fn print(args: &RestoreArgs, point: &Point, steps: &[Step]) {
    if args.json {
        let entry = |step: &Step| {
            let kept_as = step.kept_as.as_ref().map(|path| path.to_string_lossy());
            json!({ "path": step.image.to_string_lossy(), "action": step.action, "kept_as": kept_as })
        };
        let images: Vec<_> = steps.iter().map(entry).collect();
        return print_json(&json!({ "recovery_point": point.name(), "time": list::rfc3339(point), "images": images }));
    }
    let (time, age) = list::time_and_age(point);
    println!("Restored the recovery point {}, taken at {time} ({age} ago):", point.name());
    for step in steps {
        let note = match (&step.kept_as, step.action) {
            (Some(kept), _) => format!("replaced; its old content is in {}", escaped(kept.file_name().unwrap_or_default())),
            (None, Action::Unchanged) => "unchanged".to_owned(),
            (None, _) => "created".to_owned(),
        };
        println!("  {}: {note}", escaped(&step.image));
    }
    if args.into.is_some() {
        println!("These are test copies, and replication continues. Delete them with rm.");
    } else {
        println!("This site is now the primary one. Start the VM, and run 'luna send' here when the other site is available.");
    }
}
