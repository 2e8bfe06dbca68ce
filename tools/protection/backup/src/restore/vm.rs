//! Restores the files of one backup.
//!
//! Invariants:
//! - No content is lost. A file is replaced only on request, and only after a snapshot of it is durable.
//! - A file that already has the content of the backup is accepted, so a restore can be repeated, and overlays get one backing file.
//! - If a file changes after it was compared, the restore fails before it replaces any.
//! - A new file gets its name when it is complete and durable, and its checksums have matched. Existing ones change only when all are.
//! - A damaged backup changes nothing, unless its damage is accepted.

use super::choice::Choice;
use super::destination::Destination;
use super::marks::Marks;
use super::sharing::Sharing;
use super::{content, finished};
use crate::manifest::SavedFile;
use crate::{qemu_img, verify};
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::file_flags::require_unprotected;
use luna_client::images::lost_writes;
use luna_client::progress;
use luna_client::replacement::sync_directory;
use luna_client::rights::{PRIVATE_MODE, Rights};
use luna_client::snapshots::attribute::{is_snapshot, make, token};
use luna_client::snapshots::names::dir_of;
use luna_client::snapshots::rollback::{keep_content, roll_back};
use luna_client::snapshots::users::require_unused;
use luna_client::temporary::Unfinished;
use luna_export::{Defect, Pass};
use luna_format::attribute::MakeAction;
use luna_guests::recovery::{Outcome, Recovery, RestoredFile, Site, Stamps};
use luna_inventory::kubernetes::require_not_moved;
use luna_inventory::vm_files::FileId;
use luna_inventory::{links, test_copies};
use luna_recovery::{Action, Kind, Presence};
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;

/// What a restore may do.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Existing files get the content of the backup.
    pub replaces: bool,
    /// Likewise if the backup comes from an unrelated volume.
    pub replaces_from_other_volume: bool,
    /// The platform on this host gets the definitions.
    pub registers: bool,
    /// The backup becomes a new VM with this name, whose directory is the destination.
    pub new_name: Option<String>,
    /// Those of the planner.
    pub overrides: luna_recovery::Overrides,
    /// A wrong checksum is only a warning.
    pub accepts_damage: bool,
    /// The estimate of the space stops nothing.
    pub ignores_space: bool,
}

/// What has happened to one VM, or would happen.
#[derive(Debug, Serialize)]
pub struct RestoredVm {
    /// In the order of the manifest.
    pub files: Vec<RestoredFile>,
    /// What follows them.
    #[serde(flatten)]
    pub outcome: Outcome,
}

pub(super) struct VmRestore<'a> {
    pub choice: &'a Choice,
    /// It differs only for a new VM, whose files are renamed.
    pub original: &'a Choice,
    pub destination: &'a Destination,
    pub sharing: &'a Sharing,
    pub site: &'a Rc<Site>,
    pub is_from_other_volume: bool,
    pub options: &'a Options,
}

impl VmRestore<'_> {
    fn marks(&self) -> Marks<'_> {
        Marks { set: &self.choice.set, into: &self.destination.path }
    }

    /// What is in the place of each file.
    fn compare(&self) -> Result<Vec<Presence>> {
        let Choice { set, backup } = self.choice;
        // Without this, a header could make `qemu-img` open any file of the host.
        backup.files.iter().try_for_each(|file| set.check_chain(file)).or_else(|error| self.accept_damage(&error))?;
        for (link, target) in &backup.links {
            let path = self.destination.resolve(link)?;
            links::require_free(&path, &backup.link_target_below(target, &self.destination.path), self.options.replaces)?;
        }
        backup.files.iter().map(|file| self.compare_file(file)).collect()
    }

    fn accept_damage(&self, error: &anyhow::Error) -> Result<()> {
        ensure!(
            self.options.accepts_damage,
            "{}; choose another backup with --at, or accept damaged data with --ignore-checksums",
            one_line(error)
        );
        progress::warn(one_line(error));
        Ok(())
    }

    fn compare_file(&self, file: &SavedFile) -> Result<Presence> {
        let path = self.destination.resolve(&file.path)?;
        let shown = escaped(&path);
        require_not_moved(&self.destination.path, &file.path)?;
        let Ok(existing) = path.symlink_metadata() else { return Ok(Presence::Absent) };
        ensure!(!existing.is_symlink(), "{shown} is a symbolic link; choose another directory with --into");
        ensure!(existing.is_file(), "{shown} exists, but is not a regular file; move it away");
        let is_same = existing.len() == file.size
            && !lost_writes::is_marked(&path)
            && (qemu_img::is_equal(&self.choice.set.top_of(file), file.chain.len(), &path)?
                || self.choice.is_only_rebased(file, &self.destination.path)?);
        Ok(if is_same { Presence::Same } else { Presence::Different })
    }

    /// Finds every obstacle that can be known before the first change.
    fn plan(&self, presences: &[Presence], was_begun: bool) -> Result<(Recovery, Vec<RestoredFile>)> {
        let recovery = self.choice.plan(self.original, self.site, &self.destination.path, presences, was_begun)?;
        let mut files = Vec::new();
        for (file, action) in self.choice.backup.files.iter().zip(&recovery.plan.actions) {
            let path = self.destination.resolve(&file.path)?;
            if *action == Action::Replace {
                let can_be_kept = self.destination.volume.is_some() && !is_snapshot(&path)?;
                ensure!(can_be_kept, "{} exists with other content; move it away, or choose another --into", escaped(&path));
                ensure!(
                    !self.is_from_other_volume || self.options.replaces_from_other_volume,
                    "{} exists with other content, and the backup comes from another volume; if it is the same VM, add --volume {}",
                    escaped(&path),
                    escaped(&self.choice.backup.volume)
                );
                require_unprotected(&path)?;
                require_unused(&path)?;
            }
            files.push(RestoredFile::planned(path, *action));
        }
        Ok((recovery, files))
    }

    /// A new VM gets no copy of the original's definition.
    fn report(&self, mut files: Vec<RestoredFile>, outcome: Outcome) -> RestoredVm {
        self.choice.backup.notes.iter().for_each(|note| progress::warn(format!("{}: {note}", self.choice.set.source)));
        files.retain(|file| file.is_written() || file.path.exists());
        RestoredVm { files, outcome }
    }

    pub(super) fn preview(&self) -> Result<RestoredVm> {
        let (recovery, files) = self.plan(&self.compare()?, self.marks().unfinished().is_some())?;
        Ok(self.report(files, recovery.preview()))
    }

    pub(super) fn run(&self) -> Result<RestoredVm> {
        let backup = &self.choice.backup;
        let mut stamps = Stamps::take(backup.files.iter().map(|file| self.destination.path.join(&file.path)));
        let presences = self.compare()?;
        let marks = self.marks();
        let was_begun = marks.unfinished().is_some();
        let (mut recovery, mut restored) = self.plan(&presences, was_begun)?;
        let written = Vec::from_iter(backup.files.iter().zip(&restored).filter(|(_, target)| target.is_written()).map(|(file, _)| file));
        let paths = Vec::from_iter(written.iter().map(|file| self.destination.path.join(&file.path)));
        let new_directories = BTreeSet::from_iter(paths.iter().flat_map(|path| path.ancestors().skip(1)).filter(|above| !above.exists()));
        if self.site.request.kind == Kind::Copy && self.destination.volume.is_some() {
            test_copies::mark(&self.destination.path)?;
        }
        written.iter().try_for_each(|file| self.destination.create_directories(backup, &file.path))?;
        // New disks under the old definition or firmware state are no state of the guest either.
        let reconfigured = backup.files.iter().filter(|file| {
            !recovery.plan.steps.is_empty() && !self.choice.is_borrowed(file) && recovery.is_disk(&self.destination.path.join(&file.path))
        });
        let marked: Vec<&str> = written.iter().copied().chain(reconfigured.take(1)).map(|file| file.path.as_str()).collect();
        // The guest may be started, hibernated or changed during the hours of copying.
        let confirm = |stamps: &Stamps| {
            let (confirmed, _) = self.plan(&presences, was_begun)?;
            ensure!(confirmed.plan.actions == recovery.plan.actions, "its guests have changed in the meantime; run the command again");
            recovery = confirmed;
            recovery.require_unchanged(stamps)?;
            recovery.keep_present_state(&backup.name)
        };
        let result = marks.set(&backup.name, marked.into_iter()).and_then(|()| self.write(&mut restored, &mut stamps, confirm));
        // A failure that has changed nothing must not stop the jobs of the disks that are already there.
        let has_changed = |target: &RestoredFile| target.kept_as.is_some() || target.created && target.path.try_exists().unwrap_or(true);
        if let Err(error) = result {
            if was_begun || restored.iter().any(has_changed) {
                return Err(error.context("it is incomplete until you run the command again"));
            }
            // The first error is the one to report.
            let _ = marks.clear(&BTreeSet::new());
            new_directories.iter().rev().for_each(|directory| drop(std::fs::remove_dir(directory)));
            return Err(error);
        }
        let outcome = recovery.finish().context("its files are back, but it is not ready to start until you run the command again")?;
        // A test copy must remain easy to delete.
        if self.destination.in_place().is_some() {
            for (file, target) in backup.files.iter().zip(&restored).filter(|(_, target)| target.created || was_begun) {
                file.settings.apply_flags(&target.path).unwrap_or_else(|error| progress::fall_short(one_line(&error)));
            }
        }
        marks.clear(&restored.iter().map(|target| target.path.as_path()).collect())?;
        if let Some(store) = self.destination.in_place().filter(|_| was_begun || restored.iter().any(|file| file.created)) {
            // Only root can record this.
            let _ = finished::add(store, self.choice);
        }
        Ok(self.report(restored, outcome))
    }

    /// Writes the first of the files that has no hidden one yet.
    fn write_next(&self, files: &[(&SavedFile, &mut RestoredFile)], hidden: &[Unfinished]) -> Result<(Unfinished, Pass)> {
        let (file, target) = &files[hidden.len()];
        let unpublished = files.iter().zip(hidden).map(|((_, earlier), new)| (earlier.path.as_path(), new.path())).collect();
        let base = self.sharing.prepare(&target.path, &unpublished, self.destination.volume.is_some() && !self.options.ignores_space)?;
        content::write(&self.choice.set.top_of(file), file, &target.path, base)
            .with_context(|| format!("cannot restore {}", escaped(&target.path)))
    }

    /// Fails if the pass has found damage that is not accepted.
    fn judge(&self, file: &SavedFile, pass: Pass) -> Result<()> {
        let verdict = verify::judge_chain(&self.choice.set, &file.chain, pass.checksums);
        if let Err(damage) = &verdict {
            // If the job is running, its next check finds the mark.
            let _ = verify::record_damage(&self.choice.set, &self.choice.backup, damage);
            self.accept_damage(damage)?;
        }
        match pass.defect {
            Some(Defect::Data(cause)) if verdict.is_err() => {
                progress::warn(format!("{}; that part is restored as zeros", one_line(&cause)))
            }
            Some(Defect::Data(cause) | Defect::Table(cause)) => return Err(cause),
            None => {}
        }
        Ok(())
    }

    /// `confirm` is called before the first file is replaced, and names the snapshots of the old content.
    fn write(&self, restored: &mut [RestoredFile], stamps: &mut Stamps, confirm: impl FnOnce(&Stamps) -> Result<String>) -> Result<()> {
        let backup = &self.choice.backup;
        let files = Vec::from_iter(backup.files.iter().zip(restored).filter(|(_, target)| target.is_written()));
        let mut hidden = Vec::new();
        let mut writing = Ok(());
        while writing.is_ok() && hidden.len() < files.len() {
            match self.write_next(&files, &hidden) {
                Ok((new, pass)) => {
                    self.judge(files[hidden.len()].0, pass)?;
                    hidden.push(new);
                }
                // The next attempt need not write the finished files again.
                Err(error) => writing = Err(error),
            }
        }
        let mut replacements = Vec::new();
        for (new, (file, target)) in hidden.into_iter().zip(files) {
            let context = format!("cannot restore {}", escaped(&target.path));
            if target.created {
                publish(new, file, &backup.rights_of(file), &target.path).context(context)?;
                stamps.renew(&target.path);
            } else if writing.is_ok() {
                replacements.push((snapshot_of(&new).context(context)?, file, target));
            }
        }
        writing?;
        let occasion = confirm(stamps)?;
        for (snapshot, file, target) in replacements {
            target.kept_as = Some(keep_content(&target.path, &occasion)?);
            // The rights that the same file has now are the later decision.
            if file.rights.is_complete() && FileId::of(&target.path)? != file.id {
                file.rights.impose_on(&target.path)?;
            }
            roll_back(&target.path, snapshot.path(), &token(snapshot.path())?)?;
        }
        for (link, target) in &backup.links {
            let path = self.destination.resolve(link)?;
            self.destination.create_directories(backup, link)?;
            links::write(&path, &backup.link_target_below(target, &self.destination.path), self.options.replaces)?;
            sync_directory(dir_of(&path))?;
        }
        Ok(())
    }
}

fn publish(mut new: Unfinished, saved: &SavedFile, rights: &Rights, path: &Path) -> Result<()> {
    saved.settings.apply_attributes(&new.file, path);
    rights.give_to(&new.file)?;
    new.file.sync_all()?;
    new.rename(path)?;
    sync_directory(dir_of(path))?;
    Unfinished::keep(vec![new]);
    Ok(())
}

/// A rollback to this snapshot replaces an image atomically, keeps its identity and its settings, and fails if any host has it open.
fn snapshot_of(new: &Unfinished) -> Result<Unfinished> {
    let snapshot = content::hidden_beside(new.path(), PRIVATE_MODE)?;
    make(&snapshot.file, MakeAction::Snapshot(&token(new.path())?)).context("cannot create a snapshot")?;
    Ok(snapshot)
}
