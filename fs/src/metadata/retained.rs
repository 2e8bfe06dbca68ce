//! Retained images: deleted or overwritten disk images that `luna undelete` can restore (`docs/reference/images.md`).
//!
//! A retained image is an orphan with [`FLAG_RETAINED`], which the reaper spares. `volume::retention` decides when it is freed after all.
//!
//! Invariants:
//! - The transaction that takes an image's last name or its content also retains it, so no crash can separate the two.
//! - A retained image is listed under [`retained_entry_name`], so that hosts find all of them without locking any other orphan.
//! - A deletion never fails for the sake of its note. If there is no room for the note, the image is retained without it.
//! - Snapshots are not retained: they are deleted routinely, and their space can only be freed while their image is at rest.

use crate::error::{FsError, Step, Stop};
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::{acl, dir, inode, orphan, version, xattr};
use luna_format::Ino;
use luna_format::acl::ACCESS;
pub use luna_format::image::MIN_IMAGE_BYTES;
use luna_format::inode::{FLAG_REAPING, FLAG_RETAINED, FLAG_SNAPSHOT, Inode, S_IFMT, S_IFREG};
use luna_format::retained::{Ancestor, Cause, NOTE, Note};

/// A VM can use a file of this size as a disk, such as a new qcow2 image or its UEFI variables.
pub(crate) const MIN_DISK_BYTES: u64 = 128 << 10;
/// The deepest path that is recorded. A longer one would not fit into the attribute block.
pub(crate) const MAX_DEPTH: usize = 256;
/// The number of entries that are searched for the name of a directory without a valid hint. The search holds the metadata mutex.
const MAX_SEARCHED_ENTRIES: usize = 20_000;

/// Whether a file is a disk image, and not a snapshot of one.
pub(crate) fn is_image(tx: &Tx<'_>, ino: Ino, i: &Inode) -> bool {
    let min_bytes = tx.meta.min_image_bytes.unwrap_or(MIN_IMAGE_BYTES);
    i.mode & S_IFMT == S_IFREG && i.flags & FLAG_SNAPSHOT == 0 && (i.size >= min_bytes || (tx.appended_size)(ino) >= min_bytes)
}

/// Makes an orphan of an image that loses its last name, `name` in `parent`, and retains it if the volume is set to. Needs EX.
pub(crate) fn delete_image(tx: &mut Tx<'_>, ino: Ino, parent: Ino, name: &[u8], cause: Cause) -> Step<()> {
    let note = describe(tx, Some(parent), name, cause)?;
    let bytes = inode::get(tx, ino)?.size.max((tx.appended_size)(ino));
    tx.effect(Effect::ImageDeleted { path: note.path(), bytes, cause });
    if tx.meta.retaining_host.is_some() { retain(tx, ino, note) } else { orphan::mark_orphan(tx, ino) }
}

/// Whether truncating the file to zero bytes would lose something that must be retained.
pub(crate) fn has_content_to_retain(tx: &mut Tx<'_>, ino: Ino) -> Step<bool> {
    let i = inode::get(tx, ino)?;
    let has_blocks = i.has_extents();
    Ok(tx.meta.retaining_host.is_some() && is_image(tx, ino, &i) && i.nlink > 0 && has_blocks)
}

/// Moves the content of an image into a new, retained one with the same attributes, and leaves it empty. The caller has written back the
/// image's tree, and blocks all reads and writes.
///
/// # Errors
/// `WouldBlock`: the tree is not written back.
pub(crate) fn retain_content(tx: &mut Tx<'_>, ino: Ino) -> Step<()> {
    let note = match tx.meta.name_hints.get(ino) {
        Some(hint) => {
            let is_current = unless_failed(has_entry(tx, hint.parent, &hint.name, ino))? == Some(true);
            describe(tx, is_current.then_some(hint.parent), &hint.name, Cause::Truncated)?
        }
        None => describe(tx, None, b"", Cause::Truncated)?,
    };
    let old = inode::get(tx, ino)?;
    let (kept, _) = inode::create(tx, ino, |new| {
        *new = Inode { mode: old.mode, uid: old.uid, gid: old.gid, quota: old.quota, atime_ns: old.atime_ns, ..*new };
    })?;
    xattr::copy_all(tx, ino, kept)?;
    version::move_content(tx, ino, kept)?;
    // Later flushes of this data would be asked of the wrong file.
    tx.reveal_data();
    tx.effect(Effect::ImageDeleted { path: note.path(), bytes: old.size, cause: Cause::Truncated });
    retain(tx, kept, note)
}

/// Returns the fields of the inode if it is a retained image of this generation, even if freeing has begun. Needs EX.
pub(crate) fn get(tx: &mut Tx<'_>, ino: Ino, generation: u64) -> Step<Option<Inode>> {
    Ok(orphan::get_orphan(tx, ino)?.filter(|i| i.generation == generation && i.flags & FLAG_RETAINED != 0))
}

/// Whether a file without a name can get one again. An orphan with children may be handing its blocks over to them.
pub(crate) fn is_restorable(i: &Inode) -> bool {
    let is_plain_file = i.mode & S_IFMT == S_IFREG && i.flags & FLAG_SNAPSHOT == 0 && i.children == 0;
    i.nlink == 0 && i.flags & FLAG_REAPING == 0 && (i.flags & FLAG_RETAINED != 0 || is_plain_file)
}

/// The note of a retained image; `None` if it has no readable one.
pub(crate) fn read_note(tx: &mut Tx<'_>, ino: Ino) -> Step<Option<Note>> {
    Ok(unless_failed(xattr::get_unchecked(tx, ino, NOTE))?.and_then(|value| Note::decode(&value)))
}

/// Takes a retained image off its orphan directory. The caller gives it a name, or makes an ordinary orphan of it.
pub(crate) fn unlist(tx: &mut Tx<'_>, ino: Ino, i: &Inode) -> Step<()> {
    unless_failed(xattr::remove_unchecked(tx, ino, NOTE))?;
    orphan::unlist(tx, ino, i)
}

fn retain(tx: &mut Tx<'_>, ino: Ino, note: Note) -> Step<()> {
    if !write_note(tx, ino, &note)? {
        write_note(tx, ino, &Note { ancestors: None, ..note })?;
    }
    inode::update(tx, ino, |i| i.flags |= FLAG_RETAINED)?;
    orphan::mark_orphan(tx, ino)
}

/// Returns `false`, and changes nothing, if the attribute block is full or damaged, or if the volume has no space for one.
fn write_note(tx: &mut Tx<'_>, ino: Ino, note: &Note) -> Step<bool> {
    match xattr::set_unchecked(tx, ino, NOTE, &note.encode(), 0) {
        Err(Stop::Full) if tx.has_surveyed => Ok(false),
        result => Ok(unless_failed(result)?.is_some()),
    }
}

/// Turns an error into `None`, but lets the operation restart if it needs a lock or a block.
fn unless_failed<T>(result: Step<T>) -> Step<Option<T>> {
    match result {
        Err(Stop::Error(_)) => Ok(None),
        result => result.map(Some),
    }
}

fn describe(tx: &mut Tx<'_>, parent: Option<Ino>, name: &[u8], cause: Cause) -> Step<Note> {
    let ancestors = match parent {
        Some(parent) => unless_failed(ancestors(tx, parent))?,
        None => None,
    };
    let host = tx.meta.retaining_host.clone().unwrap_or_default();
    Ok(Note { time_ns: tx.now_ns, cause, host, name: name.to_vec(), ancestors })
}

/// The directories from below the root down to `lowest`.
pub(crate) fn ancestors(tx: &mut Tx<'_>, lowest: Ino) -> Step<Vec<Ancestor>> {
    let mut found = Vec::new();
    let mut current = lowest;
    while current != tx.sb.root_ino {
        if found.len() == MAX_DEPTH {
            return Err(FsError::NameTooLong.into());
        }
        let i = dir::directory(tx, current)?;
        // The note has no room for an ACL. Without it, the group and other bits could admit users whom it kept out.
        let kept_bits = if acl::get(tx, current, ACCESS)?.is_some() { 0o7700 } else { 0o7777 };
        found.push(Ancestor { name: name_of(tx, i.parent, current)?, mode: i.mode & kept_bits, uid: i.uid, gid: i.gid });
        current = i.parent;
    }
    found.reverse();
    Ok(found)
}

fn name_of(tx: &mut Tx<'_>, parent: Ino, child: Ino) -> Step<Vec<u8>> {
    if let Some(hint) = tx.meta.name_hints.get(child)
        && has_entry(tx, parent, &hint.name, child)?
    {
        return Ok(hint.name);
    }
    let entries = dir::list(tx, parent, 0, MAX_SEARCHED_ENTRIES)?;
    let entry = entries.into_iter().find(|entry| entry.target.ino == child).ok_or(FsError::NotFound)?;
    tx.meta.name_hints.insert(child, parent, &entry.name);
    Ok(entry.name)
}

fn has_entry(tx: &mut Tx<'_>, parent: Ino, name: &[u8], ino: Ino) -> Step<bool> {
    Ok(dir::find(tx, parent, name)?.is_some_and(|target| target.ino == ino))
}
