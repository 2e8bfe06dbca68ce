//! What a crash may leave: a small model of the file system, and the sets of operations that may have survived.
//!
//! Names, sizes and attributes must be the result of a set of the operations that had begun. This set contains
//! - every operation that a sync before the crash had covered;
//! - with an operation, all earlier operations of its host (a journal is a log);
//! - with an operation, all operations of other hosts that had changed an object which it read or changed.
//!
//! Bytes are judged by sector. Each operation on a file creates a new version of its bytes. A sector must come from one version, and
//! that version must contain all bytes that the file shows there. It must not be older than the last sync that covered the sector, nor
//! than a surviving truncation or punch. So a sector is never mixed, foreign or stale, and a file never shows bytes that were not
//! written.
//!
//! Times are not modelled.

use super::content::{ObjectContent, VolumeContent};
use super::image::{SECTOR, find_foreign};
use super::work::{DISK, Falloc, Op, Path, bytes, split};
use luna_format::BLOCK_BYTES;
use std::collections::{BTreeMap, BTreeSet};

/// An object, independent of its names.
pub(super) type Id = usize;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Dir(BTreeMap<String, Id>),
    File(Vec<u8>),
    Link,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Node {
    kind: Kind,
    xattr: Option<Vec<u8>>,
    /// A snapshot: its bytes cannot be changed.
    is_frozen: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Model {
    nodes: BTreeMap<Id, Node>,
}

impl Model {
    /// A file system with an empty root directory.
    pub(super) fn new() -> Self {
        Self { nodes: BTreeMap::from([(0, Node { kind: Kind::Dir(BTreeMap::new()), xattr: None, is_frozen: false })]) }
    }

    pub(super) fn find(&self, path: &str) -> Option<Id> {
        path.split('/').filter(|n| !n.is_empty()).try_fold(0, |d, n| self.dir(d)?.get(n).copied())
    }

    fn dir(&self, id: Id) -> Option<&BTreeMap<String, Id>> {
        if let Kind::Dir(d) = &self.nodes.get(&id)?.kind { Some(d) } else { None }
    }

    fn file(&self, id: Id) -> Option<&Vec<u8>> {
        if let Kind::File(f) = &self.nodes.get(&id)?.kind { Some(f) } else { None }
    }

    fn is_dir(&self, id: Id) -> bool {
        self.dir(id).is_some()
    }

    fn names(&mut self, id: Id) -> Option<&mut BTreeMap<String, Id>> {
        if let Kind::Dir(d) = &mut self.nodes.get_mut(&id)?.kind { Some(d) } else { None }
    }

    fn parent_and_name(&self, p: Path) -> Option<(Id, &'static str)> {
        let (dir, name) = split(p);
        Some((self.find(dir).filter(|d| self.is_dir(*d))?, name))
    }

    fn make(&mut self, p: Path, id: Id, kind: Kind) -> Option<Vec<Id>> {
        let (d, name) = self.parent_and_name(p)?;
        if self.dir(d)?.contains_key(name) {
            return None;
        }
        self.nodes.insert(id, Node { kind, xattr: None, is_frozen: false });
        self.names(d)?.insert(name.to_owned(), id);
        Some(vec![d, id])
    }

    fn is_inside(&self, id: Id, top: Id) -> bool {
        id == top || self.dir(top).is_some_and(|d| d.values().any(|c| self.is_inside(id, *c)))
    }

    fn rename(&mut self, p: Path, q: Path) -> Option<Vec<Id>> {
        let ((d, n), (e, m)) = (self.parent_and_name(p)?, self.parent_and_name(q)?);
        let source = *self.dir(d)?.get(n)?;
        let target = self.dir(e)?.get(m).copied();
        if target == Some(source) || self.is_inside(e, source) {
            return None;
        }
        if let Some(t) = target
            && (self.is_dir(t) != self.is_dir(source) || self.dir(t).is_some_and(|d| !d.is_empty()))
        {
            return None;
        }
        self.names(d)?.remove(n);
        self.names(e)?.insert(m.to_owned(), source);
        Some([d, e, source].into_iter().chain(target).collect())
    }

    fn exchange(&mut self, p: Path, q: Path) -> Option<Vec<Id>> {
        let ((d, n), (e, m)) = (self.parent_and_name(p)?, self.parent_and_name(q)?);
        let (a, b) = (*self.dir(d)?.get(n)?, *self.dir(e)?.get(m)?);
        if a == b || self.is_inside(e, a) || self.is_inside(d, b) {
            return None;
        }
        self.names(d)?.insert(n.to_owned(), b);
        self.names(e)?.insert(m.to_owned(), a);
        Some(vec![d, e, a, b])
    }

    fn bytes(&mut self, p: Path, change: impl FnOnce(&mut Vec<u8>)) -> Option<Vec<Id>> {
        let id = self.find(p)?;
        let Kind::File(f) = &mut self.nodes.get_mut(&id).filter(|n| !n.is_frozen)?.kind else { return None };
        change(f);
        Some(vec![id])
    }

    /// Gives the content of `p` to `q`.
    fn copy(&mut self, o: Op, p: Path, q: Path) -> Option<Vec<Id>> {
        let (from, to) = (self.find(p)?, self.find(q)?);
        let content = self.file(from)?.clone();
        let from_snapshot = self.nodes.get(&from)?.is_frozen;
        let allowed = match o {
            Op::Snapshot(..) => !from_snapshot && self.file(to)?.is_empty(),
            Op::Clone(..) => self.file(to)?.is_empty(),
            _ => from_snapshot,
        };
        if !allowed || from == to {
            return None;
        }
        self.bytes(q, |f| *f = content)?;
        self.nodes.get_mut(&to)?.is_frozen = matches!(o, Op::Snapshot(..));
        Some(vec![from, to])
    }

    /// Performs an operation. Its writes contain `tag`, and a new object gets `id`. Returns the objects that it used, or `None` if it
    /// is refused.
    pub(super) fn perform(&mut self, o: Op, tag: u32, id: Id) -> Option<Vec<Id>> {
        let put = |f: &mut Vec<u8>, at: u64, len: usize| {
            let at = at as usize;
            f.resize(f.len().max(at + len), 0);
            f[at..at + len].copy_from_slice(&bytes(tag, at as u64, len));
        };
        match o {
            Op::Creat(p) => self.make(p, id, Kind::File(Vec::new())),
            Op::Mkdir(p) => self.make(p, id, Kind::Dir(BTreeMap::new())),
            Op::Symlink(p) => self.make(p, id, Kind::Link),
            Op::Write(p, at, len) | Op::Dsync(p, at, len) => self.bytes(p, |f| put(f, at, len)),
            Op::GuestWrite(at, len) => self.bytes(DISK, |f| put(f, at, len)),
            Op::GuestZero(at, len) => self.bytes(DISK, |f| f[at as usize..][..len].fill(0)),
            Op::Route(_) => Some(Vec::new()),
            Op::Defrag(p) | Op::DefragPass(p) => self.bytes(p, |_| ()),
            Op::Append(p, len) => self.bytes(p, |f| put(f, f.len() as u64, len)),
            Op::Truncate(p, size) => self.bytes(p, |f| f.resize(size as usize, 0)),
            Op::Fallocate(p, how, at, len) => self.bytes(p, |f| {
                let (at, end) = (at as usize, (at + len) as usize);
                if matches!(how, Falloc::Grow | Falloc::Zero) {
                    f.resize(f.len().max(end), 0);
                }
                if matches!(how, Falloc::Punch | Falloc::Zero | Falloc::ZeroKeep) {
                    let end = end.min(f.len());
                    f[at.min(end)..end].fill(0);
                }
            }),
            Op::Link(p, q) => {
                let (id, (d, name)) = (self.find(p).filter(|i| !self.is_dir(*i))?, self.parent_and_name(q)?);
                if self.dir(d)?.contains_key(name) {
                    return None;
                }
                self.names(d)?.insert(name.to_owned(), id);
                Some(vec![d, id])
            }
            Op::Unlink(p) | Op::Rmdir(p) => {
                let (d, name) = self.parent_and_name(p)?;
                let id = *self.dir(d)?.get(name)?;
                let dir = matches!(o, Op::Rmdir(_));
                if self.is_dir(id) != dir || self.dir(id).is_some_and(|d| !d.is_empty()) {
                    return None;
                }
                self.names(d)?.remove(name);
                Some(vec![d, id])
            }
            Op::Rename(p, q) => self.rename(p, q),
            Op::Exchange(p, q) => self.exchange(p, q),
            Op::Snapshot(p, q) | Op::Clone(p, q) | Op::Rollback(p, q) => self.copy(o, p, q),
            Op::SetX(p) | Op::RemoveX(p) => {
                let id = self.find(p)?;
                let value = matches!(o, Op::SetX(_)).then(|| bytes(tag, 0, 40));
                let x = &mut self.nodes.get_mut(&id)?.xattr;
                if value.is_none() && x.is_none() {
                    return None;
                }
                *x = value;
                Some(vec![id])
            }
        }
    }

    /// Applies only the part of an operation that changes existing bytes of a file.
    fn overwrite(&mut self, o: Op, tag: u32) {
        let Some(old) = self.find(o.about()).and_then(|id| self.file(id)).map(Vec::len) else { return };
        if matches!(o, Op::Write(..) | Op::Dsync(..) | Op::Fallocate(..) | Op::GuestWrite(..) | Op::GuestZero(..)) {
            self.perform(o, tag, 0);
            self.bytes(o.about(), |f| f.truncate(old));
        }
    }

    /// Collects the paths of all objects below `id`.
    fn walk(&self, id: Id, path: &str, out: &mut BTreeMap<String, Id>) {
        out.insert(path.to_owned(), id);
        for (name, child) in self.dir(id).into_iter().flatten() {
            self.walk(*child, &if path.is_empty() { name.clone() } else { format!("{path}/{name}") }, out);
        }
    }

    pub(super) fn size(&self, id: Id) -> Option<usize> {
        self.file(id).map(Vec::len)
    }

    /// Whether both are equal, except for the bytes of files.
    pub(super) fn has_equal_metadata(&self, other: &Self) -> bool {
        let summary = |m: &Self| {
            let mut m = m.clone();
            for n in m.nodes.values_mut() {
                if let Kind::File(f) = &mut n.kind {
                    f.fill(0);
                }
            }
            m
        };
        summary(self) == summary(other)
    }

    /// Whether the volume has these names, types, link counts, sizes and attributes.
    fn matches(&self, seen: &VolumeContent) -> bool {
        let mut names = BTreeMap::new();
        self.walk(0, "", &mut names);
        if !names.keys().eq(seen.names.keys()) {
            return false;
        }
        let mut same = BTreeMap::new();
        names.iter().all(|(path, id)| {
            let ino = seen.names[path];
            let (Some(node), Some(file)) = (self.nodes.get(id), seen.files.get(&ino)) else { return false };
            let links = names.values().filter(|n| *n == id).count() as u32;
            let shape = match (&node.kind, file) {
                (Kind::Dir(_), ObjectContent { dir: true, .. }) => true,
                (Kind::File(f), ObjectContent { bytes: Some(b), .. }) => f.len() == b.len() && file.links == links,
                (Kind::Link, ObjectContent { dir: false, bytes: None, .. }) => file.links == links,
                _ => false,
            };
            shape && node.xattr == file.xattr && *same.entry(*id).or_insert(ino) == ino
        })
    }
}

/// An operation of the workload that was started.
#[derive(Clone, Debug)]
pub(super) struct Done {
    pub(super) host: usize,
    pub(super) op: Op,
    pub(super) tag: u32,
    /// Objects that it read or changed.
    pub(super) touched: BTreeSet<Id>,
    /// The object that it is about.
    pub(super) target: Option<Id>,
    /// It changed names, a size or an attribute, not only bytes.
    pub(super) changes_metadata: bool,
    /// Size of its file before the operation; `None`: the operation created the file.
    pub(super) size: Option<usize>,
    /// It completed after the crash of the other host, so it may not have seen the changes of that host.
    pub(super) alone: bool,
}

/// What is known at one moment: how many operations had begun, which of them must survive, and which bytes are durable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Known {
    pub(super) begun: usize,
    pub(super) must_survive: BTreeSet<usize>,
    /// Operations whose bytes a sync has covered. They are in every history of a file, also if they changed no metadata.
    pub(super) synced: BTreeSet<usize>,
    /// By file: its bytes are durable as of this number of operations.
    pub(super) bytes: BTreeMap<Id, usize>,
    /// Durable ranges: file, start, end, number of operations.
    pub(super) ranges: Vec<(Id, u64, u64, usize)>,
}

/// The operations of a run. Judges whether a content can be the result of them.
pub(super) struct Story {
    pub(super) base: Model,
    pub(super) done: Vec<Done>,
}

impl Story {
    /// The model after the operations in `set`.
    fn after(&self, set: &[usize]) -> Option<Model> {
        let mut m = self.base.clone();
        for i in set {
            let d = &self.done[*i];
            m.perform(d.op, d.tag, 1000 + i)?;
        }
        Some(m)
    }

    /// Whether exactly these operations may have survived.
    fn allowed(&self, set: &BTreeSet<usize>, known: &Known) -> bool {
        known.must_survive.is_subset(set)
            && set.iter().all(|i| {
                let d = &self.done[*i];
                (0..*i).all(|j| {
                    let e = &self.done[j];
                    let needed = e.host == d.host || !d.alone && e.touched.iter().any(|t| d.touched.contains(t));
                    !needed || set.contains(&j)
                })
            })
    }

    /// Returns an error if no allowed set of operations explains the content.
    pub(super) fn judge(&self, seen: &VolumeContent, known: &Known) -> Result<(), String> {
        let mut why = None;
        for bits in 0..1_u32 << known.begun {
            let set: BTreeSet<usize> = (0..known.begun).filter(|i| bits & (1 << i) != 0).collect();
            if !self.allowed(&set, known) {
                continue;
            }
            let order: Vec<usize> = set.iter().copied().collect();
            let Some(m) = self.after(&order) else { continue };
            if !m.matches(seen) {
                continue;
            }
            match self.judge_bytes(&m, &set, seen, known) {
                Ok(()) => return Ok(()),
                Err(e) => why = Some(e),
            }
        }
        Err(why.unwrap_or_else(|| format!("names, sizes or attributes are of no legal set of operations: {}", seen.summary())))
    }

    fn judge_bytes(&self, m: &Model, set: &BTreeSet<usize>, seen: &VolumeContent, known: &Known) -> Result<(), String> {
        let mut names = BTreeMap::new();
        m.walk(0, "", &mut names);
        for (path, id) in names.iter().filter(|(_, id)| m.file(**id).is_some()) {
            let Some(found) = seen.files.get(&seen.names[path]).and_then(|f| f.bytes.as_ref()) else { continue };
            let all = (0..known.begun).collect();
            let alone = (0..known.begun).filter(|i| self.done[*i].alone || set.contains(i)).collect();
            let histories = [&all, set, &alone].map(|h| [self.versions(*id, h, &known.synced), self.versions(*id, h, &all)]);
            for (n, part) in found.chunks(SECTOR).enumerate() {
                let (from, to) = (n * SECTOR, n * SECTOR + part.len());
                let floor = self.floor(*id, from, to, set, known);
                if !histories.iter().flatten().any(|h| matches_version(h, set, floor, from, part)) {
                    let whose = find_foreign(part).unwrap_or("bytes that it may not have there");
                    return Err(format!("{path} shows {whose} at {from}: {:02x?}; floor {floor}", &part[..part.len().min(16)]));
                }
            }
        }
        Ok(())
    }

    /// The contents of a file after each operation in `set` that changed it, with the number of the operation (from 1; 0 is the start).
    /// Bytes may become durable before names and sizes. So the writes of the other operations in `ahead` are applied too, inside the
    /// file.
    fn versions(&self, id: Id, set: &BTreeSet<usize>, ahead: &BTreeSet<usize>) -> Vec<(usize, Vec<u8>)> {
        let mut m = self.base.clone();
        let mut all: Vec<(usize, Vec<u8>)> = m.file(id).map(|f| (0, f.clone())).into_iter().collect();
        for (i, d) in self.done.iter().enumerate() {
            if set.contains(&i) {
                m.perform(d.op, d.tag, 1000 + i);
            } else if ahead.contains(&i) {
                m.overwrite(d.op, d.tag);
            }
            if let Some(f) = m.file(id)
                && (set.contains(&i) && d.target == Some(id) || all.last().is_none_or(|(_, old)| old != f))
            {
                all.push((i + 1, f.clone()));
            }
        }
        all
    }

    fn floor(&self, id: Id, from: usize, to: usize, set: &BTreeSet<usize>, known: &Known) -> usize {
        let mut floor = known.bytes.get(&id).copied().unwrap_or(0);
        for (_, _, _, upto) in known.ranges.iter().filter(|(i, a, b, _)| *i == id && *a < to as u64 && *b > from as u64) {
            floor = floor.max(*upto);
        }
        for i in set.iter().filter(|i| self.done[**i].target == Some(id)) {
            let cuts = match self.done[*i].op {
                Op::Truncate(_, size) => to as u64 > size,
                Op::Fallocate(_, Falloc::Punch | Falloc::Zero | Falloc::ZeroKeep, at, len) => at < to as u64 && at + len > from as u64,
                o => o.is_copy(),
            };
            if cuts {
                floor = floor.max(i + 1);
            }
        }
        floor
    }
}

/// Whether `part`, at offset `from`, comes from the version that was current after `floor` operations, or from a newer one. The bytes
/// of an operation may survive without the operation itself. Then zeroes follow the end of that version, up to the end of the block.
fn matches_version(versions: &[(usize, Vec<u8>)], set: &BTreeSet<usize>, floor: usize, from: usize, part: &[u8]) -> bool {
    let current = versions.iter().rposition(|(i, _)| *i <= floor).unwrap_or(0);
    versions.iter().skip(current).any(|(i, v)| {
        let there = &v[from.min(v.len())..(from + part.len()).min(v.len())];
        let ahead = *i > 0 && !set.contains(&(i - 1)) && from < v.len().next_multiple_of(BLOCK_BYTES);
        part.starts_with(there) && (there.len() == part.len() || ahead && part[there.len()..].iter().all(|b| *b == 0))
    })
}
