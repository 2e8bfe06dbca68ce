//! The image that the fuzz targets damage: small, but with one of each structure. Production code creates it once per
//! process, so it is realistic.
//!
//! The volume has 64 MiB, four slots and four groups. It contains trees of one to three levels, all inode layouts,
//! extended attributes, orphans of two slots, three dirty journals with several records, membership records, Paxos
//! registers, heartbeats and mailboxes. A volume this small would have trees of one level only, so `deepen` inserts
//! further levels.
//!
//! Invariant: fsck finds only the dirty journals and the hosts that are still members. A test checks this. Otherwise a
//! finding could be unrelated to the damage.
//!
//! [`Scene::old`] has older versions of some blocks, for mutations that restore old content.

use crate::disk::{Blocks, GuardDisk};
use crate::host::Host;
use luna_format::cluster::{self as fc, Decision, Record};
use luna_format::inode::{BODY_AT, Inode, Layout};
use luna_format::superblock::Superblock;
use luna_format::tree::{ENTRIES_AT, Entry, NodeHeader};
use luna_format::{Block, BlockNo, HEADER_BYTES, Ino, Kind, Slot, Stamp, VolumeId, ag, seal};
use luna_fs::metadata::xattr;
use luna_fs::op::{self, Cred};
use luna_fs::{Fs, volume};
use luna_fsck::mkfs::{self, MkfsOptions};
use luna_label::superblock;
use luna_lun::Disk;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use zerocopy::{FromBytes, FromZeros, IntoBytes};

/// Identity of the volume.
pub const VOLUME: VolumeId = [7; 16];
/// Size of the LUN in blocks: 64 MiB.
pub const BLOCKS: u64 = (64 << 20) / 4096;
/// Number of slots.
pub const SLOTS: Slot = 4;

/// The kind of blocks that a script may damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ImageArea {
    /// Superblock copies.
    Super,
    /// Heartbeats, registers, records, mailboxes.
    Cluster,
    /// Headers, descriptors and images of the journals.
    Journal,
    /// Headers and bitmaps of the groups.
    Groups,
    /// Inodes.
    Inodes,
    /// Nodes of extent trees, and the inodes of files.
    Extents,
    /// Nodes and leaves of directory trees, and the inodes of directories.
    Dirs,
    /// Extended attribute blocks, and their inodes.
    Xattrs,
    /// All metadata.
    All,
}

/// For each journal: the address of each descriptor, and the number of images that follow it.
pub type Descriptors = Vec<Vec<(BlockNo, u64)>>;

/// The base image and an index of its blocks.
pub struct Scene {
    /// All blocks that are not zero.
    pub base: Arc<Blocks>,
    /// Superblock of the image.
    pub sb: Superblock,
    /// Blocks of each area.
    areas: BTreeMap<ImageArea, Vec<BlockNo>>,
    /// Older versions of some blocks.
    pub old: Blocks,
    /// The descriptors in each journal.
    pub descriptors: Descriptors,
}

impl Scene {
    /// The image of this process. The first call creates it.
    pub fn get() -> &'static Self {
        static SCENE: OnceLock<Scene> = OnceLock::new();
        SCENE.get_or_init(|| build().unwrap_or_else(|e| panic!("cannot create the image: {e}")))
    }

    /// Addresses of all blocks in an area; never empty.
    pub fn blocks(&self, area: ImageArea) -> &[BlockNo] {
        self.areas.get(&area).map_or(&[0], Vec::as_slice)
    }

    /// A disk with the image, and the blocks of `change` on top.
    pub fn disk(&self, change: Blocks) -> GuardDisk {
        GuardDisk::new(Arc::clone(&self.base), BLOCKS, change)
    }
}

type Built<T> = Result<T, String>;

fn to_text<E: std::fmt::Display>(e: E) -> String {
    e.to_string()
}

fn all_changes(disk: &GuardDisk) -> Blocks {
    disk.changes().into_iter().filter_map(|(at, b)| Some((at, *b?))).collect()
}

fn disk_with(blocks: &Blocks) -> Arc<GuardDisk> {
    Arc::new(GuardDisk::new(Arc::default(), BLOCKS, blocks.clone()))
}

fn build() -> Built<Scene> {
    let disk = disk_with(&Blocks::new());
    let options = MkfsOptions {
        label: "fuzz".into(),
        slots: u32::from(SLOTS),
        volume: VOLUME,
        hash_key: [3; 16],
        link_secret: [4; 32],
        now_ns: 1_700_000_000 << 30,
    };
    mkfs::run(&*disk, &options, &mut |_, _| {}).map_err(to_text)?;
    let host = Host::mount(&disk, 0)?;
    create_one_of_each(&host.fs)?;
    host.unmount()?;
    let mut blocks = all_changes(&disk);
    let (_, sb) = superblock::read_superblock(&*disk).map_err(to_text)?;
    let old = blocks.clone();
    deepen_all(&mut blocks, &sb)?;
    // two hosts that failed after all blocks were written back, and one that failed before
    for (slot, home) in [(1, true), (2, true), (3, false)] {
        let disk = disk_with(&blocks);
        let host = Host::mount_only(&disk, slot)?;
        fill_journal(&host.fs, slot)?;
        if home {
            host.fs.volume.checkpoint().map_err(to_text)?;
        }
        drop(host);
        blocks = all_changes(&disk);
    }
    membership(&mut blocks, &sb);
    let (areas, descriptors) = find_areas(&blocks, &sb);
    Ok(Scene { base: Arc::new(blocks), sb, areas, old, descriptors })
}

fn write_file(fs: &Arc<Fs>, ino: Ino, chunks: &[(u64, usize)]) -> Built<()> {
    let file = fs.open_wait(ino, 2).map_err(to_text)?;
    for (at, len) in chunks {
        fs.pwrite(&file, *at, &vec![*at as u8 | 1; *len], |_| ()).map_err(to_text)?;
    }
    fs.fsync(&file).map_err(to_text)?;
    fs.close_file(file);
    Ok(())
}

/// Creates one file or directory of each kind.
fn create_one_of_each(fs: &Arc<Fs>) -> Built<()> {
    let (v, cred) = (&fs.volume, Cred::default());
    let root = v.sb().root_ino;
    let file = |dir: Ino, name: &str| v.run(|tx| op::create(tx, dir, name.as_bytes(), 0o100_644, 0, &cred)).map(|a| a.ino).map_err(to_text);
    let mkdir = |dir: Ino, name: &str| v.run(|tx| op::mkdir(tx, dir, name.as_bytes(), 0o755, &cred)).map(|a| a.ino).map_err(to_text);
    let small = file(root, "small")?;
    write_file(fs, small, &[(0, 300)])?;
    write_file(fs, file(root, "inline-extents")?, &[(0, 8192), (1 << 20, 4096), (1 << 40, 4096)])?;
    // every second block, so that each block is an extent
    let scattered: Vec<(u64, usize)> = (0..400).map(|n| (n * 8192, 4096)).collect();
    write_file(fs, file(root, "scattered")?, &scattered)?;
    write_file(fs, file(root, "deeper")?, &scattered[..380])?;
    let sparse = file(root, "preallocated")?;
    let handle = fs.open_wait(sparse, 2).map_err(to_text)?;
    fs.fallocate_wait(&handle, 0, 0, 3 << 20).map_err(to_text)?;
    fs.pwrite(&handle, 1 << 20, &[9; 4096], |_| ()).map_err(to_text)?;
    fs.close_file(handle);
    v.run(|tx| op::symlink(tx, root, b"link", b"small", &cred)).map_err(to_text)?;
    v.run(|tx| op::create(tx, root, b"fifo", 0o010_600, 0, &cred)).map_err(to_text)?;
    v.run(|tx| op::create(tx, root, b"null", 0o020_600, 0x103, &cred)).map_err(to_text)?;
    v.run(|tx| op::link(tx, small, root, b"small-again")).map_err(to_text)?;
    v.run(|tx| xattr::set(tx, small, b"user.one", b"value", 0)).map_err(to_text)?;
    v.run(|tx| xattr::set(tx, small, b"user.two", &[7; 900], 0)).map_err(to_text)?;
    v.run(|tx| xattr::set(tx, root, b"security.selinux", b"context", 0)).map_err(to_text)?;
    let dir = mkdir(root, "dir")?;
    let below = mkdir(dir, "below")?;
    mkdir(below, "empty")?;
    write_file(fs, file(below, "leaf")?, &[(0, 5000)])?;
    for (name, count) in [("wide", 60), ("wider", 160)] {
        let wide = mkdir(root, name)?;
        let one = file(wide, "zero")?;
        for n in 0..count {
            let name = format!("{n:03}-{}", "n".repeat(n % 7 * 30));
            v.run(|tx| op::link(tx, one, wide, name.as_bytes())).map_err(to_text)?;
        }
    }
    let gone = file(root, "orphan")?;
    write_file(fs, gone, &[(0, 50_000), (1 << 30, 4096)])?;
    v.run(|tx| op::unlink(tx, root, b"orphan")).map_err(to_text)?;
    let freed = file(root, "freed")?;
    write_file(fs, freed, &[(0, 9000)])?;
    v.run(|tx| op::unlink(tx, root, b"freed")).map_err(to_text)?;
    luna_fs::volume::reaper::reap(v, freed).map_err(to_text)?;
    Ok(())
}

/// Changes files in several transactions, so that the journal has several records.
fn fill_journal(fs: &Arc<Fs>, slot: Slot) -> Built<()> {
    let (v, cred) = (&fs.volume, Cred::default());
    let root = v.sb().root_ino;
    let name = |what: &str| format!("{what}-of-{slot}").into_bytes();
    let file = v.run(|tx| op::create(tx, root, &name("file"), 0o100_600, 0, &cred)).map_err(to_text)?.ino;
    v.sync_all().map_err(to_text)?;
    write_file(fs, file, &[(0, 20_000), (1 << 20, 4096)])?;
    v.run(|tx| xattr::set(tx, file, b"user.slot", &[slot as u8; 60], 0)).map_err(to_text)?;
    v.sync_all().map_err(to_text)?;
    let dir = v.run(|tx| op::mkdir(tx, root, &name("dir"), 0o755, &cred)).map_err(to_text)?.ino;
    v.run(|tx| op::rename(tx, root, &name("file"), dir, b"moved", 0)).map_err(to_text)?;
    v.sync_all().map_err(to_text)?;
    let gone = v.run(|tx| op::create(tx, dir, b"gone", 0o100_600, 0, &cred)).map_err(to_text)?.ino;
    write_file(fs, gone, &[(0, 9000)])?;
    v.run(|tx| op::unlink(tx, dir, b"gone")).map_err(to_text)?;
    v.sync_all().map_err(to_text)
}

/// Turns trees with one level into trees with two and three levels.
fn deepen_all(blocks: &mut Blocks, sb: &Superblock) -> Built<()> {
    let host = disk_with(blocks);
    let host = Host::mount_only(&host, 0)?;
    let find = |name: &str| {
        let v = &host.fs.volume;
        v.run(|tx| op::lookup(tx, tx.sb.root_ino, name.as_bytes())).map(|a| a.ino).map_err(to_text)
    };
    let todo = [find("scattered")?, find("deeper")?, find("deeper")?, find("wider")?, find("wider")?];
    drop(host);
    todo.into_iter().try_for_each(|ino| deepen(blocks, sb, ino))
}

/// Inserts a level of one or two nodes between the root of a tree and its children.
fn deepen(blocks: &mut Blocks, sb: &Superblock, ino: Ino) -> Built<()> {
    let none = || format!("inode {ino} has no tree");
    let mut inode = blocks.get(&ino).cloned().ok_or_else(none)?;
    let mut i = *inode.view::<Inode>(HEADER_BYTES).ok_or_else(none)?;
    let kind = match Layout::from_u8(i.layout) {
        Some(Layout::ExtentTree) => Kind::ExtentNode,
        Some(Layout::DirTree) => Kind::DirNode,
        _ => return Err(none()),
    };
    let bytes = &inode.0[BODY_AT..BODY_AT + usize::from(i.count) * size_of::<Entry>()];
    let entries: Vec<Entry> = <[Entry]>::ref_from_bytes(bytes).map_err(|_| none())?.to_vec();
    let mut root = Vec::new();
    for part in entries.chunks(entries.len().div_ceil(2)) {
        let block = allocate_block(blocks, sb)?;
        let mut b = Block::zeroed();
        let head = NodeHeader { level: u16::from(i.depth), count: part.len() as u16, used: 0, birth: 0, zero: 0 };
        b.0[HEADER_BYTES..ENTRIES_AT].copy_from_slice(head.as_bytes());
        b.0[ENTRIES_AT..ENTRIES_AT + size_of_val(part)].copy_from_slice(part.as_bytes());
        seal(&mut b, &Stamp { kind, volume: VOLUME, block, owner: ino, version: 1000, writer: 0, epoch: 1 });
        blocks.insert(block, b);
        root.push(Entry { key: part[0].key, child: block });
    }
    i.depth += 1;
    i.count = root.len() as u16;
    i.blocks += root.len() as u64;
    inode.0[HEADER_BYTES..BODY_AT].copy_from_slice(i.as_bytes());
    inode.0[BODY_AT..].fill(0);
    inode.0[BODY_AT..BODY_AT + root.len() * size_of::<Entry>()].copy_from_slice(root.as_bytes());
    seal_next_version(&mut inode);
    blocks.insert(ino, inode);
    Ok(())
}

/// Seals a changed block with its old header and the next version.
fn seal_next_version(b: &mut Block) {
    let h = b.header();
    let kind = Kind::from_u16(h.kind).unwrap_or(Kind::Inode);
    let (volume, block, owner, version) = (h.volume, h.block, h.owner, h.version + 1);
    seal(b, &Stamp { kind, volume, block, owner, version, writer: h.writer, epoch: h.epoch });
}

/// Allocates a free block in the first segment of group 0.
fn allocate_block(blocks: &mut Blocks, sb: &Superblock) -> Built<BlockNo> {
    let (start, _) = sb.ag_region(0);
    let none = || "no free metadata block".to_owned();
    let mut map = blocks.get(&(start + 1)).cloned().ok_or_else(none)?;
    let rel = (0..ag::SEGMENT_BLOCKS).find(|n| map.0[HEADER_BYTES + *n as usize / 8] & 1 << (n % 8) == 0).ok_or_else(none)?;
    map.0[HEADER_BYTES + rel as usize / 8] |= 1 << (rel % 8);
    seal_next_version(&mut map);
    blocks.insert(start + 1, map);
    let mut head = blocks.get(&start).cloned().ok_or_else(none)?;
    let h = head.view_mut::<ag::AgHeader>(HEADER_BYTES).ok_or_else(none)?;
    (h.free, h.free_meta) = (h.free - 1, h.free_meta - 1);
    seal_next_version(&mut head);
    blocks.insert(start, head);
    Ok(start + rel)
}

/// Adds records, registers, heartbeats and mailboxes: slots 1 to 3 failed as members, the host in slot 0 has left.
fn membership(blocks: &mut Blocks, sb: &Superblock) {
    let (mut r, mut prev) = (Record::genesis(), [0; 16]);
    r.slots[0].incarnation = 1;
    let steps = [(fc::DECIDE_JOIN, 1), (fc::DECIDE_JOIN, 2), (fc::DECIDE_JOIN, 3), (fc::DECIDE_EVICT, 1), (fc::DECIDE_FENCED, 1)];
    for (n, (kind, slot)) in steps.into_iter().enumerate() {
        (r.index, r.prev) = (n as u64 + 1, prev);
        r.view_epoch = r.index.min(4);
        r.decision = Decision::new(kind, slot, 1, 3);
        let s = &mut r.slots[usize::from(slot)];
        (s.incarnation, s.host_id, s.nonce) = (1, [slot as u8; 16], 77);
        s.state = match kind {
            fc::DECIDE_JOIN => fc::SLOT_MEMBER,
            fc::DECIDE_EVICT => fc::SLOT_EVICTED,
            _ => fc::SLOT_FENCED,
        };
        if kind != fc::DECIDE_JOIN {
            (s.died_epoch, s.last_members, s.recoverer) = (4, 0b1110, 3);
        }
        let at = sb.log_start + r.index % sb.log_blocks;
        let b = fc::seal_record(&r, VOLUME, at);
        prev = fc::chain(&b);
        blocks.insert(at, b);
    }
    for slot in 1..SLOTS {
        let mut beat = fc::Beat::new_zeroed();
        (beat.host_id, beat.name, beat.incarnation) = ([slot as u8; 16], fc::text(&format!("host-{slot}")), 1);
        (beat.counter, beat.epoch_seen, beat.state) = (500, 5, fc::BEAT_MEMBER);
        (beat.beat_ms, beat.lease_ms, beat.margin_ms) = (400, 12_000, 4000);
        beat.addresses[0][..11].copy_from_slice(b"127.0.0.1:9");
        let at = sb.beat_start + u64::from(slot);
        blocks.insert(at, fc::seal_beat(&beat, VOLUME, at, slot));
        let px = fc::Paxos { instance: 5, mbal: 64 + u64::from(slot), bal: 64 + u64::from(slot), value: r.decision };
        let at = sb.px_start + u64::from(slot);
        blocks.insert(at, fc::seal_paxos(&px, VOLUME, at, slot));
        let mut head = fc::MailHead::new_zeroed();
        (head.incarnation, head.number) = (1, 3);
        let frames = [fc::frames_of(0, &[5; 90]), fc::frames_of(2, &[6; 4000])].concat();
        let at = sb.mail_start + u64::from(slot) * sb.mail_blocks + 3;
        blocks.insert(at, fc::seal_mail(&head, &frames, VOLUME, at, slot, 5).0);
    }
}

/// Sorts the blocks into areas and finds the journal descriptors.
fn find_areas(blocks: &Blocks, sb: &Superblock) -> (BTreeMap<ImageArea, Vec<BlockNo>>, Descriptors) {
    let mut areas: BTreeMap<ImageArea, Vec<BlockNo>> = BTreeMap::new();
    let mut descriptors = vec![Vec::new(); usize::from(SLOTS)];
    let journals = sb.journal_start..sb.ag_start;
    for (at, b) in blocks {
        let h = b.header();
        if h.magic != luna_format::MAGIC || (h.block != *at && !journals.contains(at)) {
            continue;
        }
        let mut to: Vec<ImageArea> = match Kind::from_u16(h.kind) {
            _ if journals.contains(at) => vec![ImageArea::Journal],
            Some(Kind::Superblock) => vec![ImageArea::Super],
            Some(Kind::Beat | Kind::Paxos | Kind::Record | Kind::Mail) => vec![ImageArea::Cluster],
            Some(Kind::AgHeader | Kind::AgBitmap) => vec![ImageArea::Groups],
            Some(Kind::Inode) => inode_areas(b),
            Some(Kind::ExtentNode) => vec![ImageArea::Extents],
            Some(Kind::DirNode | Kind::DirLeaf) => vec![ImageArea::Dirs],
            Some(Kind::Xattr) => vec![ImageArea::Xattrs],
            _ => continue,
        };
        if journals.contains(at) && h.block == *at && h.kind == Kind::JournalDescriptor as u16 {
            let slot = (at - sb.journal_start) / sb.journal_blocks;
            let count = b.view::<luna_format::journal::Descriptor>(HEADER_BYTES).map_or(0, |d| u64::from(d.count));
            descriptors[slot as usize].push((*at, count));
        }
        to.push(ImageArea::All);
        to.into_iter().for_each(|area| areas.entry(area).or_default().push(*at));
    }
    (areas, descriptors)
}

fn inode_areas(b: &Block) -> Vec<ImageArea> {
    let mut to = vec![ImageArea::Inodes];
    if let Some(i) = b.view::<Inode>(HEADER_BYTES) {
        to.push(if op::is_dir(i.mode) { ImageArea::Dirs } else { ImageArea::Extents });
        if i.xattr_block != 0 {
            to.push(ImageArea::Xattrs);
        }
    }
    to
}

/// Number of free blocks of the volume, as a mounted host counts them. For tests.
pub fn free_blocks(fs: &Fs) -> u64 {
    volume::refresh_hints(&fs.volume);
    volume::statfs(&fs.volume).free
}

/// Reads one block; zeroes after an error.
pub fn read(disk: &dyn Disk, at: BlockNo) -> Block {
    let mut b = Block::zeroed();
    if disk.read_at(&mut b.0, at * luna_format::BLOCK_U64).is_err() {
        b = Block::zeroed();
    }
    b
}
