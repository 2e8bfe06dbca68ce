//! Restores the files of one backup.
//!
//! Invariants:
//! - No content is lost. A file is replaced only on request, and only after a snapshot of it is durable.
//! - A file that already has the content of the backup is accepted, so a restore can be repeated, and overlays get one backing file.
//! - The checksums are verified first. A new file gets its name when it is complete and durable, and existing ones change only when all are.

use super::choice::Choice;
use super::content;
use super::destination::Destination;
use super::marks::Marks;
use super::overlays::Overlays;
use super::sharing::Sharing;
use crate::manifest::{Manifest, SavedFile};
use crate::share_files::sync_directory;
use crate::{qemu_img, verify};
use anyhow::{Context, Result, ensure};
use luna_client::escape::{escaped, lossy_optional_path, lossy_path};
use luna_client::failure::one_line;
use luna_client::file_flags::require_unprotected;
use luna_client::images::vm::{Role, resolve_reference};
use luna_client::images::{data_files, links, references};
use luna_client::progress;
use luna_client::snapshots::attribute::{is_snapshot, make, token};
use luna_client::snapshots::names::dir_of;
use luna_client::snapshots::rollback::{keep_content, roll_back};
use luna_client::snapshots::users::require_unused;
use luna_client::temporary::Unfinished;
use luna_format::attribute::MakeAction;
use serde::Serialize;
use std::path::{Path, PathBuf};

/// What a restore may override.
#[derive(Clone, Copy, Debug, Default)]
pub struct Overrides {
    /// Existing files get the content of the backup.
    pub replaces: bool,
    /// Likewise if the backup comes from an unrelated volume.
    pub replaces_from_other_volume: bool,
    /// A wrong checksum is only a warning, and so is an overlay whose backing file is replaced.
    pub accepts_damage: bool,
    /// The estimate of the space stops nothing.
    pub ignores_space: bool,
}

/// What happens to one file.
#[derive(Debug, Serialize)]
pub struct RestoredFile {
    /// Where it is.
    #[serde(serialize_with = "lossy_path")]
    pub path: PathBuf,
    /// It did not exist.
    pub created: bool,
    /// It had other content.
    pub replaced: bool,
    /// The snapshot of that content.
    #[serde(serialize_with = "lossy_optional_path")]
    pub kept_as: Option<PathBuf>,
}

impl RestoredFile {
    fn is_written(&self) -> bool {
        self.created || self.replaced
    }
}

pub(super) struct VmRestore<'a> {
    pub choice: &'a Choice,
    pub destination: &'a Destination,
    pub sharing: &'a Sharing,
    pub overlays: &'a Overlays,
    pub is_from_other_volume: bool,
    pub overrides: Overrides,
}

impl VmRestore<'_> {
    /// Finds every obstacle that can be known before the first change. The result is in the order of the manifest.
    pub(super) fn plan(&self) -> Result<Vec<RestoredFile>> {
        let Choice { set, backup } = self.choice;
        // Without this, a header could make `qemu-img` open any file of the host.
        backup.files.iter().try_for_each(|file| set.check_chain(file)).or_else(|error| self.accept_damage(&error))?;
        for (link, target) in &backup.links {
            let path = self.destination.resolve(link)?;
            links::require_free(&path, &backup.link_target_below(target, &self.destination.path), self.overrides.replaces)?;
        }
        backup.files.iter().map(|file| self.plan_file(file)).collect()
    }

    fn accept_damage(&self, error: &anyhow::Error) -> Result<()> {
        ensure!(self.overrides.accepts_damage, "{}; choose another backup with --at, or accept damaged data with --force", one_line(error));
        progress::warn(one_line(error));
        Ok(())
    }

    fn plan_file(&self, file: &SavedFile) -> Result<RestoredFile> {
        let set = &self.choice.set;
        let path = self.destination.resolve(&file.path)?;
        let shown = escaped(&path);
        let Ok(existing) = path.symlink_metadata() else { return Ok(RestoredFile { path, created: true, replaced: false, kept_as: None }) };
        ensure!(!existing.is_symlink(), "{shown} is a symbolic link; choose another directory with --into");
        ensure!(existing.is_file(), "{shown} exists, but is not a regular file; move it away");
        let is_left_alone = !self.overrides.replaces && self.destination.in_place().is_some() && self.choice.backup.is_saved_by_luna(file);
        let differs = existing.len() != file.size || !qemu_img::is_equal(&set.top_of(file), file.chain.len(), &path)?;
        let replaced = differs && !is_left_alone;
        if replaced {
            let conflict = format!("{shown} exists with other content");
            ensure!(self.destination.volume.is_some() && !is_snapshot(&path)?, "{conflict}; move it away, or choose another --into");
            ensure!(
                file.role != Role::Dependency || Path::new(&file.path).starts_with(&set.source),
                "{conflict}, and other VMs may build on it; choose another --into, or first restore that file by itself with --replace"
            );
            ensure!(self.overrides.replaces, "{conflict}; add --replace, which keeps that content as a snapshot, or choose another --into");
            ensure!(
                !self.is_from_other_volume || self.overrides.replaces_from_other_volume,
                "{conflict}, and the backup comes from another volume; if it is the same VM, add --volume {}",
                escaped(&self.choice.backup.volume)
            );
            if let Some(overlay) = self.overlays.get(&path) {
                let risk = format!(
                    "{} builds on {shown}, and will be corrupt unless it was created on the content in the backup",
                    escaped(overlay)
                );
                ensure!(self.overrides.accepts_damage, "{risk}; restore it too, or add --force");
                progress::warn(risk);
            }
            require_unprotected(&path)?;
            require_unused(&path)?;
        }
        Ok(RestoredFile { path, created: false, replaced, kept_as: None })
    }

    pub(super) fn run(&self) -> Result<Vec<RestoredFile>> {
        let Choice { set, backup } = self.choice;
        let mut restored = self.plan()?;
        let files = backup.files.iter().zip(&restored).filter(|(_, target)| target.is_written()).map(|(file, _)| file.clone()).collect();
        let written = Manifest { files, ..backup.clone() };
        if let Some(Err(error)) = verify::verify(set, std::slice::from_ref(&written))?.pop() {
            self.accept_damage(&error)?;
        }
        let marks = Marks { set, into: &self.destination.path };
        let was_begun = marks.unfinished().is_some();
        written.files.iter().try_for_each(|file| self.destination.create_directories(backup, &file.path))?;
        let result = marks.set(&backup.name, written.files.iter().map(|file| file.path.as_str())).and_then(|()| self.write(&mut restored));
        // A failure that has changed nothing must not stop the jobs of the disks that are already there.
        let has_changed = |target: &RestoredFile| target.kept_as.is_some() || target.created && target.path.try_exists().unwrap_or(true);
        if result.is_err() && (was_begun || restored.iter().any(has_changed)) {
            return result.map(|()| restored).context("it is incomplete until you run the command again");
        }
        let is_complete = result.is_ok();
        // A test copy must remain easy to delete.
        if is_complete && self.destination.in_place().is_some() {
            for (file, target) in backup.files.iter().zip(&restored).filter(|(_, target)| target.created || was_begun) {
                file.settings.apply_flags(&target.path).unwrap_or_else(|error| progress::warn(one_line(&error)));
            }
        }
        result.and(marks.clear(&restored.iter().filter(|_| is_complete).map(|target| target.path.as_path()).collect()))?;
        backup.notes.iter().for_each(|note| progress::warn(format!("{}: {note}", set.source)));
        warn_of_other_references(&restored);
        Ok(restored)
    }

    fn write(&self, restored: &mut [RestoredFile]) -> Result<()> {
        let Choice { set, backup } = self.choice;
        let mut replacements = Vec::new();
        for (file, target) in backup.files.iter().zip(restored).filter(|(_, target)| target.is_written()) {
            let context = format!("cannot restore {}", escaped(&target.path));
            if self.destination.volume.is_some() && !self.overrides.ignores_space {
                self.sharing.require_space_for(&target.path)?;
            }
            let new = content::write(&set.top_of(file), file, &target.path, self.sharing.base_of(&target.path)).context(context.clone())?;
            if target.created {
                publish(new, file, &target.path).context(context)?;
            } else {
                replacements.push((snapshot_of(&new).context(context)?, target));
            }
        }
        // The VM may have been started during the hours of copying.
        replacements.iter().try_for_each(|(_, target)| require_unused(&target.path))?;
        for (snapshot, target) in replacements {
            target.kept_as = Some(keep_content(&target.path, &backup.name)?);
            roll_back(&target.path, snapshot.path(), &token(snapshot.path())?)?;
        }
        for (link, target) in &backup.links {
            let path = self.destination.resolve(link)?;
            self.destination.create_directories(backup, link)?;
            links::write(&path, &backup.link_target_below(target, &self.destination.path), self.overrides.replaces)?;
            sync_directory(dir_of(&path))?;
        }
        Ok(())
    }
}

fn publish(mut new: Unfinished, saved: &SavedFile, path: &Path) -> Result<()> {
    saved.settings.apply_attributes(&new.file, path);
    saved.rights.apply(&new.file)?;
    new.file.sync_all()?;
    new.rename(path)?;
    sync_directory(dir_of(path))?;
    Unfinished::keep(vec![new]);
    Ok(())
}

/// A rollback to this snapshot replaces an image atomically, keeps its identity and its settings, and fails if any host has it open.
fn snapshot_of(new: &Unfinished) -> Result<Unfinished> {
    let snapshot = content::hidden_beside(new.path(), 0o600)?;
    make(&snapshot.file, MakeAction::Snapshot(&token(new.path())?)).context("cannot create a snapshot")?;
    Ok(snapshot)
}

/// An absolute name in a header still leads to the original location.
fn warn_of_other_references(restored: &[RestoredFile]) {
    for RestoredFile { path, .. } in restored {
        for name in references(path, path).unwrap_or_default() {
            if restored.iter().all(|other| other.path != resolve_reference(path, &name)) {
                let advice = if data_files(path).is_ok_and(|written| written.contains(&name)) {
                    "a VM would write to that file, so change that path in the header before you start it"
                } else {
                    "check that file, or change the name with 'qemu-img rebase -u'"
                };
                progress::warn(format!("{} refers to {}, which is not one of the restored files; {advice}", escaped(path), escaped(&name)));
            }
        }
    }
}
