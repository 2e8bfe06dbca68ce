//! Detects requests for an inode number that was reused for another file.
//!
//! The number of a freed inode is soon given to a new file. But a current directory or an O_PATH handle may still refer to the old file,
//! and FUSE requests have no generation number. So `rm -rf *` in a directory that another host had removed could empty a new directory.
//! Therefore this host remembers which generation the kernel got with each inode number, until the kernel forgets it. An operation on
//! another generation fails with ESTALE.
//!
//! Invariant: the check runs in the transaction of the operation. So the number cannot be reused between the check and the commit.

use super::shrink::shrink_if_sparse;
use crate::error::{FsError, Step};
use crate::file::mirror::Mirror;
use crate::metadata::transaction::Tx;
use crate::metadata::{inode, protection};
use crate::mount::Fs;
use crate::mount::file_identity::{File, Readers};
use crate::op::{self, Attr, Cred};
use luna_format::Ino;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, OnceLock};

/// Each number that is skipped adds a block to the transaction.
const MAX_SKIPPED_NUMBERS: usize = 16;

/// An inode that the kernel knows, and the number of lookup replies that it has not forgotten.
#[derive(Clone, Debug, serde::Deserialize, serde::Serialize)]
pub(super) struct KnownInode {
    generation: u64,
    readers: Readers,
    lookups: u64,
    /// A successor does not know this.
    #[serde(skip)]
    is_file: bool,
    /// It is a snapshot, and the kernel has dropped all pages from before it became one. A successor does not know this either.
    #[serde(skip)]
    has_final_pages: bool,
}

/// The inodes that the kernel knows.
#[derive(Debug, Default)]
pub(super) struct KnownInodes {
    pub(super) all: Mutex<HashMap<Ino, KnownInode>>,
    /// With the number of the root directory.
    mirror: OnceLock<(Arc<Mirror>, Ino)>,
}

impl KnownInodes {
    /// The inodes are mirrored, because working directories, bind mounts and `O_PATH` handles are never looked up again.
    pub(super) fn use_mirror(&self, mirror: &Arc<Mirror>, root: Ino) {
        let _ = self.mirror.set((Arc::clone(mirror), root));
        for (ino, inode) in self.all.lock().iter() {
            mirror.table.lock().add_known(*ino, inode.generation, !inode.is_file);
        }
    }

    /// Adds an inode that an earlier daemon has told the kernel about.
    pub(super) fn inherit(&self, ino: Ino, generation: u64) {
        self.all.lock().entry(ino).or_insert(KnownInode {
            generation,
            readers: Readers::of(0, 0, 0),
            lookups: 1,
            is_file: false,
            has_final_pages: false,
        });
    }

    /// Checks an inode that is not in the table. If a daemon that knew it has failed, ESTALE makes the kernel look it up again.
    fn check_unknown(&self, ino: Ino) -> Result<(), FsError> {
        if self.mirror.get().is_some_and(|(mirror, root)| mirror.has_resumed() && ino != *root) { Err(FsError::Stale) } else { Ok(()) }
    }

    /// Call this for each reply that tells the kernel about an inode. If the number was reused, the newer generation counts.
    pub(super) fn add_lookup(&self, a: &Attr) {
        let mut known = self.all.lock();
        let readers = Readers::of(a.mode, a.uid, a.gid);
        let inode = known.entry(a.ino).or_insert(KnownInode {
            generation: a.generation,
            readers,
            lookups: 0,
            is_file: false,
            has_final_pages: false,
        });
        if inode.generation <= a.generation {
            inode.has_final_pages &= inode.generation == a.generation;
            inode.generation = a.generation;
            inode.readers = readers;
            inode.is_file = !op::is_dir(a.mode);
            if let Some((mirror, _)) = self.mirror.get() {
                mirror.table.lock().add_known(a.ino, a.generation, !inode.is_file);
            }
        }
        inode.lookups += 1;
    }

    /// Call this for each other reply with attributes.
    pub(super) fn update(&self, a: &Attr) {
        if let Some(inode) = self.all.lock().get_mut(&a.ino).filter(|inode| inode.generation == a.generation) {
            inode.readers = Readers::of(a.mode, a.uid, a.gid);
        }
    }

    /// Call this when the kernel closes a cached handle of a snapshot. Its open has dropped any older pages, and the content never changes.
    pub(super) fn note_final_pages(&self, ino: Ino, generation: u64) {
        if let Some(inode) = self.all.lock().get_mut(&ino).filter(|inode| inode.generation == generation) {
            inode.has_final_pages = true;
        }
    }

    /// Whether all pages that the kernel may have of this file are valid, even without its lock.
    pub(super) fn has_final_pages(&self, ino: Ino) -> bool {
        self.all.lock().get(&ino).is_some_and(|inode| inode.has_final_pages)
    }

    /// The kernel forgets `lookups` replies.
    pub(super) fn forget(&self, ino: Ino, lookups: u64) {
        let mut known = self.all.lock();
        if let Entry::Occupied(mut inode) = known.entry(ino) {
            inode.get_mut().lookups = inode.get().lookups.saturating_sub(lookups);
            if inode.get().lookups == 0 {
                inode.remove();
                if let Some((mirror, _)) = self.mirror.get() {
                    mirror.table.lock().remove_known(ino);
                }
                shrink_if_sparse(&mut known);
            }
        }
    }

    /// The generation that the kernel got with this number, and who can read the file. The kernel has checked permissions with that.
    pub(super) fn readers(&self, ino: Ino) -> Option<(u64, Readers)> {
        self.all.lock().get(&ino).map(|inode| (inode.generation, inode.readers))
    }

    /// The file that the kernel means with this number. The kernel never looks up the root directory, whose number is never reused.
    pub(super) fn file(&self, fs: &Fs, ino: Ino) -> Result<File, FsError> {
        self.readers(ino)
            .map_or_else(|| self.check_unknown(ino).and_then(|()| fs.file(ino)), |(generation, _)| Ok(File::new(ino, generation)))
    }

    /// Creates a directory with a number that no directory has in a kernel that ignores generations. If a process still
    /// has a removed directory open, a new one with that number would count as removed too, and nothing could be created in it.
    pub(super) fn mkdir_with_new_number(&self, tx: &mut Tx<'_>, parent: Ino, name: &[u8], mode: u32, cred: &Cred) -> Step<Attr> {
        for _ in 0..MAX_SKIPPED_NUMBERS {
            let created = op::mkdir(tx, parent, name, mode, cred)?;
            let is_append_only = protection::require_unprotected(&inode::get(tx, parent)?).is_err();
            let is_known_directory = self.all.lock().get(&created.ino).is_some_and(|inode| !inode.is_file);
            if is_append_only || !is_known_directory {
                return Ok(created);
            }
            // As an orphan, it occupies the number until after this transaction.
            op::rmdir(tx, parent, name)?;
            inode::update(tx, created.ino, |skipped| skipped.quota = 0)?;
        }
        op::mkdir(tx, parent, name, mode, cred)
    }

    /// Fails with ESTALE if the inode number was reused. Call it after the operation, which has taken the lock that this needs.
    pub(super) fn check_generation(&self, tx: &mut Tx<'_>, ino: Ino) -> Step<()> {
        let Some(expected) = self.all.lock().get(&ino).map(|g| g.generation) else { return Ok(self.check_unknown(ino)?) };
        if inode::get(tx, ino)?.generation == expected { Ok(()) } else { Err(FsError::Stale.into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::quota;
    use crate::testkit::kit;
    use crate::volume::reaper;
    use luna_format::quota::{Amount, NO_LIMIT};

    #[test]
    fn a_reused_inode_number_is_stale() {
        let (k, known) = (kit(), KnownInodes::default());
        let root = k.sb().root_ino;
        let make = |name: &[u8]| k.vol.run(|tx| op::mkdir(tx, root, name, 0o755, &Cred::default())).expect("mkdir");
        let old = make(b"old");
        known.add_lookup(&old);
        known.add_lookup(&old);
        k.vol.run(|tx| known.check_generation(tx, old.ino)).expect("same generation");
        k.vol.run(|tx| op::rmdir(tx, root, b"old")).expect("rmdir");
        assert_eq!(reaper::reap(&k.vol, old.ino).expect("reap"), reaper::Reaped::Freed);
        k.vol.checkpoint().expect("checkpoint");
        let new = (0..1000).map(|n| make(format!("new{n}").as_bytes())).find(|a| a.ino == old.ino).expect("the number is reused");
        std::assert_matches!(k.vol.run(|tx| known.check_generation(tx, new.ino)), Err(FsError::Stale));
        // one of two replies is forgotten: the kernel still knows the old inode
        known.forget(old.ino, 1);
        assert!(k.vol.run(|tx| known.check_generation(tx, new.ino)).is_err());
        known.forget(old.ino, 1);
        k.vol.run(|tx| known.check_generation(tx, new.ino)).expect("the kernel has forgotten the number");
    }

    #[test]
    fn a_new_directory_can_avoid_a_number_that_the_kernel_knows() {
        let kit = kit();
        let known = KnownInodes::default();
        let root = kit.sb().root_ino;
        let old = kit.vol.run(|tx| op::mkdir(tx, root, b"old", 0o755, &Cred::default())).expect("mkdir");
        known.add_lookup(&old);
        kit.vol.run(|tx| op::rmdir(tx, root, b"old")).expect("rmdir");
        assert_eq!(reaper::reap(&kit.vol, old.ino).expect("reap"), reaper::Reaped::Freed);
        kit.vol.checkpoint().expect("checkpoint");
        for name in (0..1000).map(|number| format!("new{number}").into_bytes()) {
            let new = kit.vol.run(|tx| known.mkdir_with_new_number(tx, root, &name, 0o755, &Cred::default())).expect("mkdir");
            assert_ne!(new.ino, old.ino);
            assert_eq!(kit.vol.run(|tx| op::lookup(tx, root, &name)).expect("lookup").ino, new.ino);
        }
        assert_eq!(reaper::reap(&kit.vol, old.ino).expect("reap"), reaper::Reaped::Freed, "the number was skipped, and is not lost");
    }

    #[test]
    fn only_the_numbers_of_directories_are_skipped_and_they_cost_no_quota() {
        for (mode, is_skipped) in [(op::S_IFDIR, true), (op::S_IFREG, false)] {
            let kit = kit();
            let known = KnownInodes::default();
            let root = kit.sb().root_ino;
            let parent = kit.vol.run(|tx| op::mkdir(tx, root, b"limited", 0o755, &Cred::default())).expect("mkdir").ino;
            // The directory itself is the first file.
            kit.vol.run(|tx| quota::set(tx, parent, Amount { blocks: NO_LIMIT, files: 2 })).expect("quota");
            let mut next = None;
            let abandoned = kit.vol.run(|tx| -> Step<()> {
                next = Some(op::mkdir(tx, parent, b"new", 0o755, &Cred::default())?);
                Err(FsError::Interrupted.into())
            });
            std::assert_matches!(abandoned, Err(FsError::Interrupted));
            let next = next.expect("the attributes of the next inode");
            known.add_lookup(&Attr { mode, ..next });
            let new = kit.vol.run(|tx| known.mkdir_with_new_number(tx, parent, b"new", 0o755, &Cred::default())).expect("within the quota");
            assert_eq!(new.ino != next.ino, is_skipped);
        }
    }

    #[test]
    fn the_table_shrinks_when_the_kernel_forgets_its_inodes() {
        let k = kit();
        let known = KnownInodes::default();
        let root = k.sb().root_ino;
        let attributes = k.vol.run(|tx| op::getattr(tx, root)).expect("getattr");
        (0..50_000).for_each(|ino| known.add_lookup(&Attr { ino, ..attributes }));
        (10..50_000).for_each(|ino| known.forget(ino, 1));
        assert!(known.all.lock().capacity() < 5000);
        assert!((0..10).all(|ino| known.readers(ino).is_some()));
    }

    /// The kernel has checked the permissions that the last reply had.
    #[test]
    fn readers_are_those_of_the_last_reply() {
        let (k, known) = (kit(), KnownInodes::default());
        let root = k.sb().root_ino;
        let a = k.vol.run(|tx| op::create(tx, root, b"f", 0o644, 0, &Cred::default())).expect("create");
        known.update(&a);
        assert_eq!(known.readers(a.ino), None);
        known.add_lookup(&a);
        let closed = Attr { mode: a.mode & !0o044, uid: 7, ..a };
        known.update(&closed);
        known.update(&Attr { generation: a.generation - 1, ..a });
        assert_eq!(known.readers(a.ino), Some((a.generation, Readers::of(0o600, 7, a.gid))));
    }
}
