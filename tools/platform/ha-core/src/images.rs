//! The images that a VM has left while it ran, as after an external snapshot or a block copy. The names of the fields are a format.
//!
//! Invariant: only a running QEMU leaves an image. Any other change of a path is a deliberate edit.

use crate::rules::Rule;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The files behind one writable drive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    /// The one that the guest writes to.
    pub image: String,
    /// Those below it.
    pub backing_files: Vec<String>,
}

/// The history of one VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Images {
    /// The image of each drive in the last run.
    pub drives: BTreeMap<String, String>,
    /// Each image that the VM has left, with the one that has its latest writes.
    pub left: BTreeMap<String, String>,
}

impl Images {
    /// A QEMU has just been launched with these drives.
    pub fn begin(&mut self, drives: &BTreeMap<String, Chain>) {
        if Rule::AcceptEdit.applies() {
            self.drives.clear();
        }
        self.observe(drives);
    }

    /// A running QEMU has these drives.
    pub fn observe(&mut self, drives: &BTreeMap<String, Chain>) {
        for (drive, Chain { image, backing_files }) in drives {
            let previous = self.drives.insert(drive.clone(), image.clone());
            let previous = if Rule::NotePivot.applies() { previous } else { None };
            // After a commit or a forced start, it is the former successor that must not be used again.
            let superseded = Vec::from_iter(previous.into_iter().chain(self.left.remove(image)));
            for successor in self.left.values_mut().filter(|successor| superseded.contains(successor)) {
                successor.clone_from(image);
            }
            self.left.extend(superseded.into_iter().map(|old| (old, image.clone())));
            if Rule::NoteBackingFiles.applies() {
                self.left.extend(backing_files.iter().map(|old| (old.clone(), image.clone())));
            }
        }
        self.drives.retain(|drive, _| drives.contains_key(drive));
        self.left.retain(|old, _| drives.values().all(|chain| chain.image != *old));
    }
}
