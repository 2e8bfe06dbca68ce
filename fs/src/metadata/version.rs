//! Versions of an image: snapshots and clones. They share blocks without reference counts, and without locks between them
//! (`docs/internals/snapshots.md`; `tests/model/src/versions.rs` is a model of these rules).
//!
//! Each data block and tree node carries the birth generation of the version that allocated it. A version owns the blocks that were born at
//! or after its `own_from`. It inherits the rest from its origin, the snapshot whose content it started with.
//!
//! Invariants:
//! - Only the owner of a block changes or frees it. A write to inherited data is a copy-on-write.
//! - A snapshot never changes its extents.
//! - An inode's birth generation increases whenever it inherits the content of a snapshot. While the generation stays the same, it inherits
//!   no further blocks.
//! - Every block of an origin is either still inherited by its child, or on the child's deadlist, unless that child is being freed. So when
//!   an origin with one child is deleted, that child can take over its blocks in a single step (`hand_over`).
//! - Changed tree nodes are on the LUN before another version can reach them: it reads them under its own lock.

use crate::error::{Fetch, FsError, Step};
use crate::metadata::change_time::stamp;
use crate::metadata::rule::Rule;
use crate::metadata::transaction::{Effect, MAX_CHANGED_BLOCKS, SweepLimit, Tx};
use crate::metadata::{alloc, inode, lock_names, protection};
use luna_dlm::Mode;
use luna_format::dropped::{self, ENTRIES, Entry};
use luna_format::inode::{
    BODY_BYTES, FLAG_COUNTED, FLAG_REAPING, FLAG_RETAINED, FLAG_SNAPSHOT, FLAG_SWEEP, Inode, Layout, MAX_BIRTH, S_IFMT, S_IFREG,
};
use luna_format::{BlockNo, Ino, Kind};

/// The fields of an inode that decide which blocks it owns.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Version {
    pub(crate) ino: Ino,
    /// Owner in the headers of its tree nodes.
    pub(crate) family: u64,
    /// The birth generation of the blocks that it allocates now.
    pub(crate) birth: u32,
    own_from: u32,
    is_snapshot: bool,
    /// It is being deleted, so its deadlist gets no more entries.
    is_dying: bool,
}

impl Version {
    pub(crate) fn of(ino: Ino, i: &Inode) -> Self {
        Self {
            ino,
            family: i.family(ino),
            birth: i.birth,
            own_from: i.own_from,
            is_snapshot: i.flags & FLAG_SNAPSHOT != 0,
            is_dying: i.flags & FLAG_REAPING != 0,
        }
    }

    /// Whether the version owns, and therefore frees, blocks of this birth generation.
    pub(crate) fn owns(&self, birth: u32) -> bool {
        birth >= self.own_from
    }

    /// Whether blocks of this birth generation may be changed in place.
    pub(crate) fn may_change(&self, birth: u32) -> bool {
        birth >= self.writable_from()
    }

    /// The lowest birth generation that may be changed in place.
    pub(crate) fn writable_from(&self) -> u32 {
        if self.is_snapshot && !self.is_dying { u32::MAX } else { self.own_from }
    }

    /// Fails if the extents must not change.
    pub(crate) fn check_writable(&self) -> Step<()> {
        if self.is_snapshot && !self.is_dying { Err(FsError::ReadOnly.into()) } else { Ok(()) }
    }

    pub(super) fn deadlist_block(&self, block: BlockNo) -> Fetch {
        Fetch { block, kind: Kind::Dropped, owner: self.family, lock: lock_names::inode(self.ino) }
    }

    /// The request that reads a node of its tree.
    pub(crate) fn node(&self, block: BlockNo) -> Fetch {
        Fetch { block, kind: Kind::ExtentNode, owner: self.family, lock: lock_names::inode(self.ino) }
    }

    /// Releases data blocks that the version no longer maps. Its own are freed, and inherited ones go on the deadlist.
    pub(crate) fn drop_data(&self, tx: &mut Tx<'_>, start: BlockNo, len: u32, birth: u32) -> Step<()> {
        match (self.owns(birth), self.is_dying) {
            (true, _) => alloc::free_data(tx, start, u64::from(len)),
            (false, true) => Ok(()),
            (false, false) => {
                adjust_inherited(tx, self.ino, -i64::from(len))?;
                self.add_to_deadlist(tx, Entry::new(start, len, birth, false))
            }
        }
    }

    /// Like [`Self::drop_data`], for a tree node. The caller has read the node.
    pub(crate) fn drop_node(&self, tx: &mut Tx<'_>, block: BlockNo, birth: u32) -> Step<()> {
        match (self.owns(birth), self.is_dying) {
            (true, _) => alloc::free_meta(tx, block),
            (false, true) => Ok(()),
            (false, false) => {
                adjust_inherited(tx, self.ino, -1)?;
                self.add_to_deadlist(tx, Entry::new(block, 1, birth, true))
            }
        }
    }

    /// Appends an entry to the deadlist, or merges it with the last one if the blocks are adjacent.
    fn add_to_deadlist(&self, tx: &mut Tx<'_>, new: Entry) -> Step<()> {
        if tx.meta.disabled.contains(Rule::NoteDropped) && !new.is_node() {
            return Ok(());
        }
        let last = inode::get(tx, self.ino)?.dropped_last;
        if last != 0 && dropped::append(tx.change(self.deadlist_block(last))?, new) {
            return Ok(());
        }
        let (block, floor) = alloc::meta_block(tx, self.ino)?;
        dropped::write(tx.create(self.deadlist_block(block), floor)?, 0, &[new]);
        if last != 0 {
            let b = tx.change(self.deadlist_block(last))?;
            let (_, entries) = dropped::read(b);
            dropped::write(b, block, &entries);
        }
        inode::update(tx, self.ino, |i| {
            i.dropped_last = block;
            i.dropped_first = if i.dropped_first == 0 { block } else { i.dropped_first };
        })
    }

    fn free_entry(&self, tx: &mut Tx<'_>, e: &Entry) -> Step<()> {
        // Until now these blocks were owned but not mapped, which lowered the count.
        adjust_inherited(tx, self.ino, i64::from(e.len))?;
        if e.is_node() {
            // The allocator needs the block's version, so it must be cached.
            tx.read(self.node(e.start))?;
            alloc::free_meta(tx, e.start)
        } else {
            alloc::free_data(tx, e.start, u64::from(e.len))
        }
    }
}

/// Adjusts the number of blocks that an inode inherits from other versions. The count can be negative while it owns blocks that it has dropped.
fn adjust_inherited(tx: &mut Tx<'_>, ino: Ino, more: i64) -> Step<()> {
    inode::update(tx, ino, |i| i.inherited += if i.has_known_inherited() { more } else { 0 })
}

/// Stores how many blocks of a version are inherited; `None`: unknown.
pub(crate) fn set_inherited(tx: &mut Tx<'_>, ino: Ino, inherited: Option<i64>) -> Step<()> {
    let flag = if inherited.is_some() { FLAG_COUNTED } else { 0 };
    inode::update(tx, ino, |i| {
        i.flags = i.flags & !FLAG_COUNTED | flag;
        i.inherited = inherited.unwrap_or(0);
    })
}

/// Where [`sweep`] continues. Valid until anything else removes blocks from the deadlist.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SweepPosition {
    /// The current deadlist block, or 0 at the start. `before` is its predecessor, or 0 if it has none.
    at: BlockNo,
    before: BlockNo,
    /// `own_from` of the version at the start. If another snapshot was deleted since, there is more to free.
    own_from: Option<u32>,
    limit: Option<SweepLimit>,
}

impl SweepPosition {
    /// The beginning of the deadlist, for a sweep that can end at `limit`.
    pub(crate) fn until(limit: Option<SweepLimit>) -> Self {
        Self { limit, ..Self::default() }
    }

    /// The deadlist block that the next step reads.
    pub(crate) fn block(&self, version: &Inode) -> BlockNo {
        if self.at == 0 { version.dropped_first } else { self.at }
    }

    /// Whether the sweep needs no block after this one.
    pub(crate) fn ends_at(&self, block: BlockNo, version: &Inode) -> bool {
        self.limit == Some(SweepLimit { block, own_from: version.own_from })
    }
}

/// Frees the entries of one deadlist block that the version has come to own. Returns the next position, or `None` at the end. Before the
/// first step, the caller makes sure that no read of these blocks is in flight.
pub(crate) fn sweep(tx: &mut Tx<'_>, ino: Ino, from: SweepPosition) -> Step<Option<SweepPosition>> {
    tx.need(lock_names::inode(ino), Mode::Ex)?;
    let i = inode::get(tx, ino)?;
    let v = Version::of(ino, &i);
    let own_from = from.own_from.unwrap_or(i.own_from);
    let (at, before) = if from.at == 0 { (i.dropped_first, 0) } else { (from.at, from.before) };
    let is_complete = own_from == i.own_from;
    let end = |i: &mut Inode| i.flags &= if is_complete { !FLAG_SWEEP } else { !0 };
    if at == 0 {
        inode::update(tx, ino, end)?;
        return Ok(None);
    }
    let (header, entries) = dropped::read(tx.read(v.deadlist_block(at))?);
    let mut kept = Vec::with_capacity(entries.len());
    let mut rest = entries.as_slice();
    while let Some((e, later)) = rest.split_first() {
        if v.owns(e.birth()) || tx.meta.disabled.contains(Rule::SweepOwnOnly) {
            if tx.changed() >= MAX_CHANGED_BLOCKS {
                kept.extend_from_slice(rest);
                dropped::write(tx.change(v.deadlist_block(at))?, header.next, &kept);
                return Ok(Some(SweepPosition { at, before, own_from: Some(own_from), ..from }));
            }
            v.free_entry(tx, e)?;
        } else if !v.is_dying {
            kept.push(*e);
        }
        rest = later;
    }
    let previous = if before == 0 {
        None
    } else {
        let (_, earlier) = dropped::read(tx.read(v.deadlist_block(before))?);
        Some((before, earlier))
    };
    let joined = previous.filter(|(_, earlier)| earlier.len() + kept.len() <= ENTRIES);
    let stays = match joined {
        Some((before, mut earlier)) => {
            earlier.append(&mut kept);
            dropped::write(tx.change(v.deadlist_block(before))?, header.next, &earlier);
            false
        }
        // The first block has become empty.
        None if kept.is_empty() && before == 0 => {
            inode::update(tx, ino, |i| i.dropped_first = header.next)?;
            false
        }
        None => {
            if kept.len() < entries.len() {
                dropped::write(tx.change(v.deadlist_block(at))?, header.next, &kept);
            }
            true
        }
    };
    if !stays {
        alloc::free_meta(tx, at)?;
    }
    let before = if stays { at } else { before };
    if header.next == 0 {
        inode::update(tx, ino, |i| {
            i.dropped_last = before;
            end(i);
        })?;
        return Ok(None);
    }
    if from.ends_at(at, &i) {
        inode::update(tx, ino, end)?;
        return Ok(None);
    }
    Ok(Some(SweepPosition { at: header.next, before, own_from: Some(own_from), ..from }))
}

/// Counts what [`sweep`] would free, from the same blocks of the deadlist.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SweepCount {
    own_from: u32,
    /// Data blocks and tree nodes that would be freed.
    pub(crate) owned: u64,
    /// Those that stay on the deadlist.
    pub(crate) inherited: u64,
    /// The blocks of the deadlist itself that would be freed. `list` counts all of its blocks.
    pub(crate) unused: u64,
    pub(crate) list: u64,
    /// The number of entries in the last block that the sweep would keep.
    before: Option<usize>,
}

impl SweepCount {
    /// For a version that owns what was born at `own_from` or later.
    pub(crate) fn new(own_from: u32) -> Self {
        Self { own_from, owned: 0, inherited: 0, unused: 0, list: 0, before: None }
    }

    pub(crate) fn add_block(&mut self, entries: &[Entry]) {
        let sum = |entries: &[&Entry]| entries.iter().map(|e| u64::from(e.len)).sum::<u64>();
        let (owned, inherited): (Vec<&Entry>, Vec<&Entry>) = entries.iter().partition(|e| e.birth() >= self.own_from);
        self.owned += sum(&owned);
        self.inherited += sum(&inherited);
        self.list += 1;
        let joined = inherited.len() + self.before.unwrap_or(0);
        let is_unused = if self.before.is_some() { joined <= ENTRIES } else { joined == 0 };
        self.unused += u64::from(is_unused);
        self.before = if is_unused { self.before.map(|_| joined) } else { Some(inherited.len()) };
    }
}

/// The entries in block `at` of the deadlist of a version, and the next block; 0: none.
pub(crate) fn read_deadlist_block(tx: &mut Tx<'_>, ino: Ino, at: BlockNo) -> Step<(Vec<Entry>, BlockNo)> {
    let v = Version::of(ino, &inode::get(tx, ino)?);
    let (header, entries) = dropped::read(tx.read(v.deadlist_block(at))?);
    Ok((entries, header.next))
}

/// Checks that another version may read the tree of `ino` from the LUN. The caller writes it back before, while nothing changes it.
fn require_written_back(tx: &Tx<'_>, ino: Ino) -> Step<()> {
    let name = lock_names::inode(ino);
    let is_own = |b: &crate::metadata::cache::DirtyBlock| b.block == ino || b.image.header().kind == Kind::Xattr as u16;
    if tx.meta.disabled.contains(Rule::WriteTreeBefore) {
        return Ok(());
    }
    if tx.meta.dirty_blocks(&name).iter().all(is_own) { Ok(()) } else { Err(FsError::WouldBlock.into()) }
}

/// The parts of an inode that describe its content, which [`snapshot`] moves.
struct Content {
    body: Box<[u8; BODY_BYTES]>,
    of: Inode,
    /// Without the block of its extended attributes.
    blocks: u64,
}

impl Content {
    fn read(tx: &mut Tx<'_>, ino: Ino) -> Step<Self> {
        let of = inode::get(tx, ino)?;
        let body = Box::new(*inode::body(tx, ino)?);
        Ok(Self { body, of, blocks: of.blocks.saturating_sub(u64::from(of.xattr_block != 0)) })
    }

    /// Stores the content in an inode. The caller sets its birth generation, ownership and deadlist.
    fn store(&self, tx: &mut Tx<'_>, ino: Ino) -> Step<()> {
        *inode::body_mut(tx, ino)? = *self.body;
        let now = tx.now_ns;
        inode::update(tx, ino, |i| {
            stamp(i, now);
            i.layout = self.of.layout;
            i.depth = self.of.depth;
            i.count = self.of.count;
            i.inline_len = self.of.inline_len;
            i.size = self.of.size;
            i.mtime_ns = self.of.mtime_ns;
            i.blocks = self.blocks + u64::from(i.xattr_block != 0);
        })?;
        tx.effect(content_replaced(ino));
        tx.effect(Effect::Inode(ino));
        Ok(())
    }
}

/// Checks that an inode is an empty file, which can get the content of another one.
pub(crate) fn require_empty(tx: &mut Tx<'_>, ino: Ino) -> Step<()> {
    tx.need(lock_names::inode(ino), Mode::Ex)?;
    let i = inode::get(tx, ino)?;
    protection::require_unprotected(&i)?;
    let is_empty = i.size == 0 && matches!(Layout::from_u8(i.layout), Some(Layout::Empty | Layout::Inline));
    let is_plain = i.mode & S_IFMT == S_IFREG && i.birth == 0 && i.family == 0 && i.flags & FLAG_SNAPSHOT == 0;
    if is_empty && is_plain { Ok(()) } else { Err(FsError::Invalid("the target is not a new, empty file").into()) }
}

/// Checks that an inode can have snapshots: it is a regular file, and not a snapshot itself.
pub(crate) fn require_image(tx: &mut Tx<'_>, ino: Ino) -> Step<()> {
    let i = inode::get(tx, ino)?;
    let is_image = i.mode & S_IFMT == S_IFREG && i.flags & FLAG_SNAPSHOT == 0 && i.children == 0;
    if is_image { Ok(()) } else { Err(FsError::Invalid("not an image that can have snapshots").into()) }
}

/// Turns the empty file `target` into a snapshot with the current content of image `ino`, which becomes its child. The caller has written
/// back the image's tree, and blocks all writes.
///
/// # Errors
/// `WouldBlock`: the tree is not written back.
pub fn snapshot(tx: &mut Tx<'_>, ino: Ino, target: Ino) -> Step<()> {
    detach(tx, ino, target)?;
    let ctime_ns = inode::get(tx, ino)?.ctime_ns;
    inherit(tx, ino, target)?;
    // The image was only read. With a new change time, tar would report that it has changed, backups would read it again, and a host that
    // resumes it would have to assume a change of its attributes.
    inode::update(tx, ino, |i| i.ctime_ns = ctime_ns)?;
    // The image still has the same tree, so its cached extents stay valid.
    tx.effects.retain(|effect| *effect != content_replaced(ino));
    Ok(())
}

/// The effect of a transaction that gives an inode another extent tree.
pub(crate) fn content_replaced(ino: Ino) -> Effect {
    Effect::Unmapped { ino, start: 0, end: u64::MAX }
}

/// The deleted version whose content image `ino` still has unchanged, if there is one. A clone can then share it too.
pub(crate) fn unchanged_hidden_origin(tx: &mut Tx<'_>, ino: Ino) -> Step<Option<Ino>> {
    let origin = inode::get(tx, ino)?.origin;
    if origin == 0 {
        return Ok(None);
    }
    // Only EX, so that it can be cloned without a restart.
    tx.need(lock_names::inode(origin), Mode::Ex)?;
    let image = Content::read(tx, ino)?;
    let hidden = Content::read(tx, origin)?;
    let shape = |i: &Inode| (i.layout, i.depth, i.count, i.inline_len, i.size, i.mtime_ns, i.quota);
    let is_hidden = hidden.of.nlink == 0 && hidden.of.flags & (FLAG_REAPING | FLAG_RETAINED) == 0;
    Ok((is_hidden && shape(&image.of) == shape(&hidden.of) && image.body == hidden.body).then_some(origin))
}

/// Lets a file that has never had a snapshot map blocks beyond [`luna_format::inode::STAGED`]. It is then like one whose only snapshot was
/// deleted.
pub(crate) fn start_family(tx: &mut Tx<'_>, ino: Ino) -> Step<()> {
    if inode::get(tx, ino)?.family != 0 {
        return Ok(());
    }
    inode::update(tx, ino, |i| {
        i.family = ino;
        i.birth = i.birth.max(1);
    })?;
    set_inherited(tx, ino, Some(0))
}

/// The empty inode `target` takes the content of image `ino` and its place among the versions, and is writable. The image becomes empty. The
/// caller prepares it as for [`snapshot`].
pub(crate) fn move_content(tx: &mut Tx<'_>, ino: Ino, target: Ino) -> Step<()> {
    detach(tx, ino, target)?;
    inode::update(tx, target, |i| i.flags &= !FLAG_SNAPSHOT)?;
    let empty = Content { body: Box::new([0; BODY_BYTES]), of: Inode { mtime_ns: tx.now_ns, ..Inode::empty() }, blocks: 0 };
    empty.store(tx, ino)?;
    inode::update(tx, ino, |i| i.inherited = 0)
}

/// Moves the content of image `ino` into the empty inode `target`, which becomes a snapshot.
fn detach(tx: &mut Tx<'_>, ino: Ino, target: Ino) -> Step<()> {
    tx.need(lock_names::inode(ino), Mode::Ex)?;
    require_image(tx, ino)?;
    require_empty(tx, target)?;
    if ino == target {
        return Err(FsError::Invalid("a file cannot be its own snapshot").into());
    }
    // This empty update stores the pending modification time.
    inode::update(tx, ino, |_| ())?;
    let content = Content::read(tx, ino)?;
    let i = content.of;
    if i.flags & FLAG_REAPING != 0 {
        // Part of its content may have been freed already.
        return Err(FsError::Stale.into());
    }
    if i.birth >= MAX_BIRTH {
        return Err(FsError::TooManyLinks.into());
    }
    content.store(tx, target)?;
    let of_target = inode::get(tx, target)?;
    // A snapshot in another quota is charged there.
    tx.obeys_quotas |= of_target.quota != i.quota;
    let counts = i.flags & FLAG_COUNTED != 0 || i.family == 0;
    set_inherited(tx, target, if counts { Some(i.inherited) } else { None })?;
    replace(tx, ino, target)
}

/// The empty inode `target` becomes a snapshot, and takes over the deadlist of image `ino` and its position in the family.
fn replace(tx: &mut Tx<'_>, ino: Ino, target: Ino) -> Step<()> {
    require_written_back(tx, ino)?;
    let i = inode::get(tx, ino)?;
    // The target replaces the image as a child of the origin.
    if i.origin != 0 {
        inode::update(tx, i.origin, |o| o.successor ^= ino ^ target)?;
    }
    inode::update(tx, target, |t| {
        t.birth = i.birth;
        t.own_from = i.own_from;
        t.origin = i.origin;
        t.family = i.family(ino);
        t.dropped_first = i.dropped_first;
        t.dropped_last = i.dropped_last;
        t.flags |= FLAG_SNAPSHOT | i.flags & FLAG_SWEEP;
    })?;
    inode::update(tx, ino, |i| {
        i.dropped_first = 0;
        i.dropped_last = 0;
        i.origin = 0;
        i.flags &= !FLAG_SWEEP;
    })
}

/// Separates image `ino` from its origin, from which it no longer inherits anything. The caller deletes `target`, an empty inode.
///
/// `own_from` is kept, since every block that the image maps was born at or after it. So even if the image still mapped a block of its
/// origin, it could neither change nor free it.
///
/// # Errors
/// `Damaged`: its counter shows inherited blocks.
pub(crate) fn leave(tx: &mut Tx<'_>, ino: Ino, target: Ino) -> Step<()> {
    let i = inode::get(tx, ino)?;
    if i.has_known_inherited() && i.inherited > 0 {
        return Err(FsError::Damaged { ino, what: "number of inherited blocks" }.into());
    }
    replace(tx, ino, target)?;
    if i.has_known_inherited() {
        // The blocks that await a sweep belong to the target now.
        set_inherited(tx, target, Some(i.inherited))?;
        set_inherited(tx, ino, Some(0))?;
    }
    Ok(())
}

/// Inode `ino` gets the content of the snapshot `from`. All of it is inherited.
pub fn inherit(tx: &mut Tx<'_>, ino: Ino, from: Ino) -> Step<()> {
    tx.need(lock_names::inode(from), Mode::Ex)?;
    let content = Content::read(tx, from)?;
    let f = content.of;
    if f.flags & FLAG_SNAPSHOT == 0 || f.flags & FLAG_REAPING != 0 {
        return Err(FsError::Invalid("not a snapshot").into());
    }
    content.store(tx, ino)?;
    let birth = inode::get(tx, ino)?.birth.max(f.birth).saturating_add(1);
    if birth > MAX_BIRTH {
        return Err(FsError::TooManyLinks.into());
    }
    let own_from = if tx.meta.disabled.contains(Rule::RaiseOwnFrom) { f.own_from } else { f.birth + 1 };
    inode::update(tx, ino, |i| {
        i.birth = birth;
        i.own_from = own_from;
        i.origin = from;
        i.family = f.family(from);
    })?;
    set_inherited(tx, ino, Some(content.blocks as i64))?;
    inode::update(tx, from, |f| {
        f.children += 1;
        f.successor ^= ino;
    })
}

/// Gives image `ino` the content of snapshot `from`. Its current content moves to `target`, an empty inode that the caller deletes.
pub(crate) fn roll_back(tx: &mut Tx<'_>, ino: Ino, from: Ino, target: Ino) -> Step<()> {
    detach(tx, ino, target)?;
    inherit(tx, ino, from)?;
    let now = tx.now_ns;
    inode::update(tx, ino, |i| i.mtime_ns = stamp(i, now))
}

/// Removes inode `ino`, which has no children and is being freed, from the children of its origin.
pub(crate) fn leave_origin(tx: &mut Tx<'_>, ino: Ino, origin: Ino) -> Step<()> {
    if origin == 0 {
        return Ok(());
    }
    let has_one_successor = inode::update(tx, origin, |o| {
        o.children = o.children.saturating_sub(1);
        o.successor ^= ino;
        o.children == 1 && o.nlink == 0
    })?;
    if has_one_successor {
        // The origin was deleted earlier, and can now be handed over to its last child.
        tx.effect(Effect::Orphan(origin));
    }
    Ok(())
}

/// Transfers all blocks that the snapshot `ino` owns to its only child. The caller has written back the snapshot's metadata, and frees its
/// inode afterwards.
pub(crate) fn hand_over(tx: &mut Tx<'_>, ino: Ino) -> Step<()> {
    let mut i = inode::get(tx, ino)?;
    if tx.meta.disabled.contains(Rule::HandOverList) {
        i.dropped_first = 0;
        i.dropped_last = 0;
    }
    let child = i.successor;
    tx.need(lock_names::inode(child), Mode::Ex)?;
    let heir = inode::get(tx, child)?;
    if heir.flags & FLAG_REAPING != 0 {
        // The child is being freed, and the inherited blocks that it has already skipped would leak.
        return Err(FsError::Busy.into());
    }
    if i.children != 1 || heir.origin != ino {
        return Err(FsError::Damaged { ino, what: "versions made from this one" }.into());
    }
    require_written_back(tx, ino)?;
    if i.origin != 0 {
        inode::update(tx, i.origin, |o| o.successor ^= ino ^ child)?;
    }
    if i.dropped_first != 0 && heir.dropped_last != 0 {
        let v = Version::of(child, &heir);
        let b = tx.change(v.deadlist_block(heir.dropped_last))?;
        let (_, entries) = dropped::read(b);
        dropped::write(b, i.dropped_first, &entries);
    }
    inode::update(tx, child, |heir| {
        heir.own_from = i.own_from;
        heir.origin = i.origin;
        heir.dropped_first = if heir.dropped_first == 0 { i.dropped_first } else { heir.dropped_first };
        heir.dropped_last = if i.dropped_last == 0 { heir.dropped_last } else { i.dropped_last };
        heir.flags |= FLAG_SWEEP;
    })?;
    inode::update(tx, ino, |i| {
        i.dropped_first = 0;
        i.dropped_last = 0;
        i.children = 0;
        i.successor = 0;
    })?;
    let owned = i.blocks as i64 - i.inherited - i64::from(i.xattr_block != 0);
    let inherited = (i.has_known_inherited() && heir.has_known_inherited()).then_some(heir.inherited - owned);
    set_inherited(tx, child, inherited)?;
    // What the deleted version had dropped is still inherited, unless it had a sweep of its own to do. That list can be as long as all that
    // a linked clone has ever overwritten. Only its first block is read, so that it can be merged with the one before it.
    let limit = (i.dropped_first != 0 && i.flags & FLAG_SWEEP == 0).then_some(SweepLimit { block: i.dropped_first, own_from: i.own_from });
    tx.effect(Effect::SweepLimit { ino: child, limit });
    // The extents of the child stay. An open file learns from the inode which of them it owns now.
    tx.effect(Effect::Inode(child));
    Ok(())
}
