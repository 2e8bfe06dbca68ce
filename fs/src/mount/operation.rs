//! What operations outside the I/O path share: reading a file without disturbing its writer, and completing a change.

use super::Fs;
use super::file_identity::File;
use super::lock_release::ATTRIBUTES;
use crate::error::{FsError, Step};
use crate::metadata::rule::Rule;
use crate::metadata::transaction::Tx;
use crate::metadata::{inode, lock_names};
use crate::volume::{Needs, RunResult, Wait};
use luna_dlm::Mode;
use luna_format::Ino;
use luna_journal::Sequence;

fn needs_to_read(files: &[Ino]) -> Needs {
    let mut needs = Needs::new();
    needs.extend(files.iter().map(|ino| (lock_names::inode(*ino), Mode::Cr)));
    needs
}

impl Fs {
    /// Runs an operation that only reads these files. Takes no lock from a host that writes them.
    pub(crate) fn run_reading<T, const N: usize>(&self, files: [Ino; N], body: impl FnMut(&mut Tx<'_>) -> Step<T>) -> Result<T, FsError> {
        match self.volume.run_with(&mut needs_to_read(&files), Wait::Yes, body)? {
            RunResult::Done(value, _) => Ok(value),
            RunResult::WouldWait => Err(FsError::WouldBlock),
        }
    }

    pub(crate) fn file(&self, ino: Ino) -> Result<File, FsError> {
        self.run_reading([ino], |tx| Ok(File::new(ino, inode::get(tx, ino)?.generation)))
    }

    pub(super) fn forget_attributes(&self, changed: impl IntoIterator<Item = Ino>) {
        for ino in changed {
            if let Some(invalidate) = self.kernel.invalidate.get() {
                // This fails harmlessly if the kernel has not cached the inode.
                let _ = invalidate(ino, ATTRIBUTES, 0);
            }
        }
    }

    /// Invalidates the attributes of the files in the kernel, and makes the change durable.
    pub(super) fn finish(&self, changed: impl IntoIterator<Item = Ino>, seq: Sequence) -> Result<(), FsError> {
        self.forget_attributes(changed);
        self.make_durable(seq)
    }

    pub(super) fn make_durable(&self, seq: Sequence) -> Result<(), FsError> {
        if self.io.disabled.contains(Rule::SyncAtEnd) { Ok(()) } else { self.volume.sync_to(seq) }
    }
}
