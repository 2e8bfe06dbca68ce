//! Finds the places of the images of a recovery point, has the planner decide about them, and creates them as clones.

use crate::catalog::{Point, STATE_FILE, snapshot_name};
use crate::register::whole_mount;
use crate::rules::manifest::Image;
use crate::store::{Store, split_at_existing};
use anyhow::{Context, Result, ensure};
use luna_client::escape::{escaped, lossy_optional_path, lossy_path};
use luna_client::rights::{PRIVATE_DIRECTORY_MODE, Rights};
use luna_client::snapshots::changes::is_unchanged;
use luna_client::snapshots::names::dir_of;
use luna_client::snapshots::new_file::{self, NewFile, NewKind, make_durable};
use luna_client::snapshots::rollback::{keep_content, roll_back};
use luna_client::snapshots::source::Source;
use luna_client::snapshots::users::require_unused;
use luna_guests::owners::Owner;
use luna_guests::recovery::{CopiedFile, NewVm, Recovery, Site, VmCopy, read_head};
use luna_recovery::{self as planner, Presence};
use std::rc::Rc;
use std::{
    fs::{DirBuilder, File},
    io::ErrorKind,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

/// Where the images go.
#[derive(Clone, Copy)]
pub(super) enum Layout<'a> {
    /// To their real paths.
    Failover,
    /// Directly into this directory.
    Flat(&'a Path),
    /// Below this directory, which stands for the root of the volume.
    Tree(&'a Path),
    /// Into this directory, under the names that they have in a new VM.
    NewVm(&'a Path, &'a NewVm),
}

impl<'a> Layout<'a> {
    pub(super) fn test_directory(self) -> Option<&'a Path> {
        match self {
            Self::Failover => None,
            Self::Flat(directory) | Self::Tree(directory) | Self::NewVm(directory, _) => Some(directory),
        }
    }

    /// Where a file goes that is no image of the set.
    pub(super) fn place_of(self, store: &Store, path: &str) -> Result<PathBuf> {
        destination(self, store, &Image { path: path.to_owned(), ..Image::default() })
    }

    /// The files of other sets that are restored with a recovery point.
    pub(super) fn needs(self, point: &Point) -> &[String] {
        if matches!(self, Self::Flat(_)) { &[] } else { &point.manifest.gaps.needs }
    }

    /// The symbolic links that are restored with a recovery point, each with its target.
    pub(super) fn links(self, point: &Point) -> Vec<(&String, &String)> {
        if matches!(self, Self::Failover | Self::Tree(_)) { point.manifest.gaps.links.iter().collect() } else { Vec::new() }
    }
}

/// How an image gets the content of the recovery point.
#[derive(Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// It did not exist.
    Created,
    /// It had other content.
    Replaced,
    /// It already had this content.
    Unchanged,
}

/// What happens to one image. The serialized names are keys of `luna replica failover --json`.
#[derive(serde::Serialize)]
pub struct RestoredImage {
    /// Where the image is restored to.
    #[serde(rename = "path", serialize_with = "lossy_path")]
    pub image: PathBuf,
    /// What it takes to give the image the content of the recovery point.
    pub action: Action,
    /// The snapshot with the previous content of a replaced image.
    #[serde(serialize_with = "lossy_optional_path")]
    pub kept_as: Option<PathBuf>,
    #[serde(skip)]
    snapshot: PathBuf,
    #[serde(skip)]
    rights: Rights,
    #[serde(skip)]
    directory_rights: Option<Rights>,
    /// The sender has recorded the rights, so a replaced image is closed to all others.
    #[serde(skip)]
    imposes_rights: bool,
}

impl RestoredImage {
    /// A clone of a file that is in no recovery point.
    pub(super) fn clone_of(original: PathBuf, image: PathBuf) -> Result<Self> {
        let rights = Rights::of(&original)?.within_mode(0o666);
        Ok(Self {
            image,
            action: Action::Created,
            kept_as: None,
            snapshot: original,
            rights,
            directory_rights: None,
            imposes_rights: false,
        })
    }
}

/// Corrects the actions that [`compare`] has proposed, and finds every obstacle that can be known before the first change.
pub(super) fn plan(
    site: &Rc<Site>,
    layout: Layout<'_>,
    store: &Store,
    point: &Point,
    images: &mut [RestoredImage],
    was_begun: bool,
) -> Result<Recovery> {
    if matches!(layout, Layout::Failover) {
        point.paths().try_for_each(|path| luna_inventory::kubernetes::require_not_moved(&store.mount.dir, path))?;
    }
    let describe = |(restored, origin): (&RestoredImage, &str)| {
        let presence = match restored.action {
            Action::Created => Presence::Absent,
            Action::Replaced => Presence::Different,
            Action::Unchanged => Presence::Same,
        };
        CopiedFile { origin: origin.into(), path: restored.image.clone(), role: planner::Role::Own, presence }
    };
    let mut files: Vec<CopiedFile> = images.iter().zip(point.paths()).map(describe).collect();
    // These come from other sets, and are never replaced. A path that cannot be used is reported then.
    for origin in layout.needs(point) {
        let borrowed = |path| CopiedFile { origin: origin.into(), path, role: planner::Role::Borrowed, presence: Presence::Same };
        files.extend(layout.place_of(store, origin).map(borrowed));
    }
    let read = |index: usize, limit| match images.get(index) {
        Some(image) => read_head(&image.snapshot, limit),
        None if files[index].path.is_file() => read_head(&files[index].path, limit),
        None => Ok(Vec::new()),
    };
    let links = layout.links(point).into_iter().filter_map(|(link, _)| layout.place_of(store, link).ok()).collect();
    // The description in the recovery point says whose it is.
    let owner = &Owner::default();
    let recovery =
        Recovery::plan(site, &VmCopy { files: files.clone(), links, was_begun, time: None, taken_ms: None, owner, read: &read })?;
    for (restored, action) in images.iter_mut().zip(&recovery.plan.actions) {
        match action {
            planner::Action::Create => {}
            planner::Action::Keep => restored.action = Action::Unchanged,
            planner::Action::Replace => {
                luna_client::file_flags::require_unprotected(&restored.image)?;
                require_unused(&restored.image)?;
            }
        }
    }
    Ok(recovery)
}

/// What each image would take to get the content of the recovery point.
pub(super) fn compare(layout: Layout<'_>, store: &Store, point: &Point) -> Result<Vec<RestoredImage>> {
    let snapshots = point.manifest.images.iter().zip(point.open_all(store)?);
    snapshots.map(|(entry, file)| compare_image(layout, store, point, entry, &file)).collect()
}

pub(super) fn compare_image(layout: Layout<'_>, store: &Store, point: &Point, entry: &Image, file: &File) -> Result<RestoredImage> {
    let snapshot = store.path.join(snapshot_name(&entry.name, point.name()));
    let image = destination(layout, store, entry)?;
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
            if is_unchanged(file, &image)? { Action::Unchanged } else { Action::Replaced }
        }
    };
    Ok(RestoredImage {
        snapshot,
        image,
        rights: entry.rights(),
        directory_rights: entry.directory_rights(),
        imposes_rights: entry.rights.is_some(),
        action,
        kept_as: None,
    })
}

pub(super) fn destination(layout: Layout<'_>, store: &Store, entry: &Image) -> Result<PathBuf> {
    let resolved = |directory| split_at_existing(directory).map(|(existing, missing)| existing.join(missing));
    let image = match layout {
        Layout::Failover => whole_mount(store)?.join(&entry.path),
        Layout::Flat(directory) => resolved(directory)?.join(&entry.name),
        Layout::Tree(directory) => resolved(directory)?.join(&entry.path),
        Layout::NewVm(directory, new_vm) => {
            resolved(directory)?.join(new_vm.file_names.get(&entry.path).context("the recovery point has changed")?)
        }
    };
    ensure!(
        matches!(layout, Layout::Failover) || store.mount.path_from_root(&image) != Path::new(&entry.path),
        "{} is the image's real path; choose another directory for a test, or omit --into to fail over",
        escaped(&image)
    );
    // The other site has chosen this path. A policy in Luna's own directory would make root run its commands.
    ensure!(!entry.path.starts_with(".luna"), "{} would be among Luna's own files", escaped(&image));
    ensure!(!dir_of(&image).join(STATE_FILE).exists(), "{} would be in the replica directory of a set", escaped(&image));
    let (existing, missing) = split_at_existing(dir_of(&image))?;
    let is_direct = existing.join(missing) == dir_of(&image) && !dir_of(&image).ancestors().any(Path::is_symlink);
    ensure!(is_direct, "the path {} contains a symbolic link; replace it by a directory", escaped(&image));
    Ok(image)
}

pub(super) fn apply(steps: &mut [RestoredImage], occasion: &str) -> Result<()> {
    for step in steps.iter_mut().filter(|step| step.action == Action::Replaced) {
        step.kept_as = Some(keep_content(&step.image, occasion)?);
    }
    for step in steps.iter() {
        let snapshot = Source::open(&step.snapshot)?;
        let directory = dir_of(&step.image);
        match step.action {
            Action::Created => {
                create_directory(directory, step.directory_rights.as_ref())
                    .with_context(|| format!("cannot create {}", escaped(directory)))?;
                let mut file = NewFile::create(NewKind::Clone, &snapshot, step.image.clone())?;
                file.fill(&snapshot)?;
                step.rights.give_to(file.file()).with_context(|| format!("cannot create {}", escaped(&step.image)))?;
                file.publish()?;
                NewFile::keep([file]);
            }
            Action::Replaced => {
                if step.imposes_rights {
                    step.rights.impose_on(&step.image)?;
                }
                roll_back(&step.image, &step.snapshot, &snapshot.token()?)?;
            }
            Action::Unchanged => {}
        }
    }
    new_file::remove_left(steps.iter().map(|step| dir_of(&step.image)));
    steps.last().map_or(Ok(()), |step| make_durable(&step.image))
}

/// An existing directory keeps its permissions. Those of a new one do not depend on the umask, because QEMU must be able to enter it.
pub(super) fn create_directory(directory: &Path, rights: Option<&Rights>) -> std::io::Result<()> {
    if directory.is_dir() || directory.is_empty() {
        return Ok(());
    }
    create_directory(dir_of(directory), None)?;
    DirBuilder::new().recursive(true).mode(PRIVATE_DIRECTORY_MODE).create(directory)?;
    rights.unwrap_or(&Rights::of_caller(0o755)).give_to(&File::open(directory)?)
}
