//! The file of a new snapshot or clone.
//!
//! It has a hidden name until it is complete: after a crash, no empty file looks like a snapshot. A snapshot under a hidden name would keep all
//! that its image overwrites, so each command removes those that others have left in the same directory.

use super::{
    attribute::{explain, make},
    names::dir_of,
    source::Source,
};
use crate::escape::escaped;
use crate::images::lost_writes;
use crate::rights::PRIVATE_MODE;
use crate::temporary::{Unfinished, hidden_name, take_left};
use anyhow::{Context, Result, bail};
use luna_format::attribute::MakeAction;
use luna_format::image::Temporary;
use std::{
    collections::BTreeSet,
    fs::File,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// Other commands can take the new file for one that is left over, before it is locked.
const ATTEMPTS: u32 = 100;

/// What a new file becomes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewKind {
    /// A read-only copy of its source.
    Snapshot,
    /// A writable copy of its source.
    Clone,
}

impl std::fmt::Display for NewKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Snapshot => "snapshot",
            Self::Clone => "clone",
        })
    }
}

fn cannot_create(kind: NewKind, source: &Path, target: &Path) -> String {
    format!("cannot create the {kind} {} of {}", escaped(target), escaped(source))
}

/// The file. Dropping it removes it, unless it was kept.
pub struct NewFile<'a> {
    kind: NewKind,
    source: &'a Path,
    target: PathBuf,
    file: Unfinished,
}

impl<'a> NewFile<'a> {
    /// Fails if `target` exists, or is not on the mount of the source. Changes nothing.
    pub fn check(kind: NewKind, source: &Source<'_>, target: &Path) -> Result<()> {
        let context = cannot_create(kind, source.path, target);
        source.require_mount_of(dir_of(target)).context(context.clone())?;
        // the name can still be taken by another process until the file gets it
        if let Ok(existing) = target.symlink_metadata() {
            if source.has_inode(existing.ino()) {
                bail!("{context}: that is the source itself; choose another name");
            }
            bail!("{context}: it already exists; choose another name, or delete it with rm");
        }
        Ok(())
    }

    /// Creates the hidden, empty file, after [`Self::check`].
    pub fn create(kind: NewKind, source: &Source<'a>, target: PathBuf) -> Result<Self> {
        Self::check(kind, source, &target)?;
        let source = source.path;
        let context = cannot_create(kind, source, &target);
        for _ in 0..ATTEMPTS {
            let hidden = target.with_file_name(hidden_name());
            if let Some(file) = Unfinished::create(hidden, PRIVATE_MODE).context(context.clone())? {
                return Ok(Self { kind, source, target, file });
            }
        }
        bail!("{context}: other commands keep removing its temporary file; try again")
    }

    /// The name that [`Self::publish`] gives it.
    pub fn target(&self) -> &Path {
        &self.target
    }

    /// The device number of its mount.
    pub fn device(&self) -> Result<u64> {
        Ok(self.file.file.metadata().with_context(|| self.context())?.dev())
    }

    fn context(&self) -> String {
        cannot_create(self.kind, self.source, &self.target)
    }

    /// The open file, for example to set attributes before it is published.
    pub fn file(&self) -> &File {
        &self.file.file
    }

    /// Gives the file the content of the source. That is durable after [`make_durable`].
    pub fn fill(&self, source: &Source<'_>) -> Result<()> {
        if !lost_writes::is_marked(&super::attribute::path_of(self.file())) {
            lost_writes::require_none(source.path).with_context(|| self.context())?;
        }
        // Tokens expire quickly, so each file gets a new one.
        let token = source.token()?;
        let action = match self.kind {
            NewKind::Snapshot => MakeAction::Snapshot(&token),
            NewKind::Clone => MakeAction::Clone(&token),
        };
        make(self.file(), action).map_err(|errno| self.explain(errno, &[self.source.to_owned()]))
    }

    /// `used`: the files that must not be attached.
    pub fn explain(&self, errno: rustix::io::Errno, used: &[PathBuf]) -> anyhow::Error {
        explain(errno, &self.target, self.source, used).context(self.context())
    }

    /// Gives the filled file the owner, the mode and the ACL of the source.
    pub fn give_rights(&self, source: &Source<'_>) -> Result<()> {
        source.rights_for(self.file()).and_then(|rights| rights.give_to(self.file())).with_context(|| self.context())
    }

    /// Gives the complete file its name.
    pub fn publish(&mut self) -> Result<()> {
        self.file.rename(&self.target).with_context(|| self.context())
    }

    /// The files stay from now on: all of them, or none if a signal has arrived.
    pub fn keep(files: impl IntoIterator<Item = Self>) {
        Unfinished::keep(files.into_iter().map(|new| new.file).collect());
    }
}

/// Makes this file, and all that the host has changed before, durable with its name.
pub fn make_durable(file: &Path) -> Result<()> {
    let synced = File::open(dir_of(file)).and_then(|dir| dir.sync_all());
    synced.with_context(|| format!("{} may be lost in a power failure", escaped(file)))
}

/// Removes the files that commands have left in these directories. What cannot be removed stays: it may belong to another user.
pub fn remove_left<'a>(dirs: impl Iterator<Item = &'a Path>) {
    for dir in dirs.collect::<BTreeSet<_>>() {
        for entry in dir.read_dir().into_iter().flatten().flatten() {
            if Temporary::of(entry.file_name().as_encoded_bytes()) == Some(Temporary::NewVersion)
                && entry.file_type().is_ok_and(|kind| kind.is_file())
                && let Some(_locked) = take_left(&entry.path())
            {
                let _ = std::fs::remove_file(entry.path());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::temporary::Scratch;

    #[test]
    fn only_files_without_a_command_are_removed() {
        let scratch = Scratch::create().expect("a directory");
        let path = |name: &str| scratch.path().join(name);
        let running = Unfinished::create(path(".luna-new-1.part"), 0o600).expect("a file").expect("it is not removed");
        for name in [".luna-new-2.part", ".luna-new-0123456789abcdef", "disk@.luna-new-3.part"] {
            std::fs::write(path(name), "").expect("a file");
        }
        remove_left([scratch.path()].into_iter());
        assert!(running.path().exists() && !path(".luna-new-2.part").exists());
        assert!(!path(".luna-new-0123456789abcdef").exists(), "early releases have left files without a suffix");
        assert!(path("disk@.luna-new-3.part").exists(), "a file of the user");
    }
}
