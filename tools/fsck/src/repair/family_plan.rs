//! The new form of a family of versions that contradict each other: decided here, written by `family_write`.

use super::extents::without_overlaps;
use super::family::{Disk, cut, is_same_place, within};
use super::inodes::{edit, place_of};
use super::plan::{Body, Chunk, FamilyPlan, Leaf, NameRecord, Part, Planned};
use super::report::{Did, RepairError};
use super::round::Repair;
use crate::check::Code;
use luna_format::inode::{
    Extent, FLAG_FROZEN, FLAG_ORPHAN, FLAG_PREALLOCATED, FLAG_REAPING, FLAG_RETAINED, Inode, Layout, S_IFMT, S_IFREG, STAGED,
};
use luna_format::{Block, Ino};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::rc::Rc;

impl Repair<'_> {
    /// Decides the new form of all broken families. Their blocks are claimed after those of all other files.
    pub(super) fn plan_families(&mut self, all: Vec<Disk>) -> Result<(), RepairError> {
        let mut plans = Vec::new();
        for d in all.into_iter().filter(|d| d.is_broken) {
            d.metadata.iter().for_each(|block| self.space.free_later(*block));
            let mut f = FamilyPlan { family: d.family, versions: in_order(d) };
            self.fill_holes(&mut f);
            restore_lost_parts(&mut f);
            (0..f.versions.len()).for_each(|n| decide(&mut f, n));
            // if blocks have two owners, they stay with the one that is certain
            (0..f.versions.len()).for_each(|n| self.claim_chunks(&mut f, n, true));
            (0..f.versions.len()).for_each(|n| self.claim_chunks(&mut f, n, false));
            plans.push(f);
        }
        // all blocks in use are claimed now
        for f in &mut plans {
            for n in 0..f.versions.len() {
                if f.versions[n].ino == 0 {
                    self.name_lost_version(f, n)?;
                }
                // Claiming reports only the owner of overwritten blocks, but every version that inherits them reads them too.
                let version = &f.versions[n];
                if version.fields.flags & FLAG_REAPING == 0 {
                    version.leaves.iter().flat_map(|leaf| leaf.iter()).for_each(|extent| self.report_overwritten_data(version.ino, extent));
                }
            }
        }
        self.families = plans;
        Ok(())
    }

    /// What a version still borrows, its origin has had: fills the holes that damage has left there, and corrects what is uncertain.
    fn fill_holes(&mut self, f: &mut FamilyPlan) {
        for n in (0..f.versions.len()).rev() {
            let v = &f.versions[n];
            // a version whose own origin is lost borrows what its new one never had
            let is_from = |o: &usize| f.versions[*o].old == v.fields.origin;
            let has_lost = |o: &usize| f.versions[*o].ino == 0 || f.versions[*o].is_suspect || !f.versions[*o].lost.is_empty();
            let Some(origin) = v.origin.filter(is_from).filter(has_lost).filter(|_| !v.is_suspect) else { continue };
            let (o, mut theirs) = (&f.versions[origin], f.versions[origin].leaves.clone());
            // the origin cannot have had what is newer than itself; the age of a lost one is not known
            let own_from = if o.ino == 0 { v.fields.own_from } else { v.fields.own_from.min(o.fields.birth.saturating_add(1)) };
            if o.is_suspect {
                let known: HashSet<*const Vec<Extent>> = v.leaves.iter().map(Rc::as_ptr).collect();
                let is_inherited = |e: &Extent| e.birth() < own_from;
                theirs = theirs
                    .iter()
                    .map(|l| if known.contains(&Rc::as_ptr(l)) { Rc::clone(l) } else { rest(l, &v.leaves, is_inherited) })
                    .collect();
                theirs.retain(|l| !l.is_empty());
            }
            let known: HashSet<*const Vec<Extent>> = theirs.iter().map(Rc::as_ptr).collect();
            let mut back: Vec<Leaf> = Vec::new();
            for leaf in v.leaves.iter().filter(|l| !known.contains(&Rc::as_ptr(l))) {
                let inherited = leaf.iter().filter(|e| e.birth() < own_from);
                let missing: Vec<Extent> = inherited.flat_map(|e| without(&theirs, e, |_| true)).collect();
                if !missing.is_empty() {
                    back.push(if missing == **leaf { Rc::clone(leaf) } else { Rc::new(missing) });
                }
            }
            let blocks: u64 = back.iter().flat_map(|l| l.iter()).map(|e| u64::from(e.len)).sum();
            merge(&mut theirs, back);
            let o = &mut f.versions[origin];
            o.leaves = theirs;
            if blocks > 0 && o.ino != 0 {
                let place = self.place(o.ino);
                self.did(Did::new(Code::V04, place, format!("{blocks} blocks are restored from one of its children")));
            }
        }
    }

    /// Claims the own blocks of a version. If it is suspect, first only those that a version made from it has at the same place.
    fn claim_chunks(&mut self, f: &mut FamilyPlan, n: usize, only_certain: bool) {
        let mut parts = std::mem::take(&mut f.versions[n].parts);
        let v = &f.versions[n];
        let children: Vec<&Planned> = v.children.iter().map(|k| &f.versions[*k]).filter(|k| !k.is_suspect).collect();
        for part in &mut parts {
            let Part::New(chunks) = part else { continue };
            for chunk in std::mem::take(chunks) {
                let Chunk::Unclaimed(e) = chunk else {
                    chunks.push(chunk);
                    continue;
                };
                let mut uncertain = if v.is_suspect { vec![e] } else { Vec::new() };
                for k in &children {
                    let is_inherited = |x: &Extent| is_same_place(x, &e) && x.birth() < k.fields.own_from;
                    uncertain = uncertain.iter().flat_map(|e| without(&k.leaves, e, is_inherited)).collect();
                }
                for (x, is_uncertain) in split(&e, &uncertain) {
                    if is_uncertain && only_certain {
                        chunks.push(Chunk::Unclaimed(x));
                        continue;
                    }
                    let mut new = Vec::new();
                    self.claim_extent(v.ino.max(v.old), x, is_uncertain, &mut false, &mut new);
                    chunks.extend(new.into_iter().map(Chunk::Own));
                }
            }
        }
        f.versions[n].parts = parts;
    }

    /// Creates the inode of a lost version, and names it in `lost+found`.
    fn name_lost_version(&mut self, f: &mut FamilyPlan, n: usize) -> Result<(), RepairError> {
        let (ino, old) = (self.space.allocate_metadata(&self.io)?, f.versions[n].old);
        self.space.mark_inode_seen(ino);
        let (generation, now) = (self.io.version(), self.now_ns);
        let mut b = Block::zeroed();
        edit(&mut b, |i| {
            *i = f.versions[n].fields;
            (i.nlink, i.generation, i.layout, i.xattr_block) = (1, generation, Layout::Empty as u8, 0);
            (i.atime_ns, i.mtime_ns, i.ctime_ns, i.btime_ns) = (now, now, now, now);
        });
        let name = format!("#{old}").into_bytes();
        let text = format!("the lost snapshot is restored as lost+found/#{old}, from the blocks that its children still share");
        self.did(Did::lost(Code::V01, place_of(old), text, "its name"));
        self.lost_names.push(NameRecord { hash: 0, name, ino, generation, kind: (S_IFREG >> 12) as u8 });
        self.created.insert(ino);
        self.plan(ino, b, Body::AsIs);
        f.versions[n].ino = ino;
        Ok(())
    }
}

/// Decides which blocks a version borrows from its origin.
fn decide(f: &mut FamilyPlan, n: usize) {
    let v = &f.versions[n];
    let theirs: &[Leaf] = v.origin.map_or(&[], |o| &f.versions[o].leaves);
    let same: HashMap<*const Vec<Extent>, usize> = theirs.iter().enumerate().map(|(n, l)| (Rc::as_ptr(l), n)).collect();
    let chunk = |(x, is_own): (Extent, bool)| if is_own { Chunk::Unclaimed(x) } else { Chunk::Inherited(x.logical, x.end()) };
    let chunks = |e: &Extent| split(e, &without(theirs, e, |x| is_same_place(x, e))).into_iter().map(chunk).collect::<Vec<_>>();
    let part = |leaf: &Leaf| match same.get(&Rc::as_ptr(leaf)) {
        Some(n) => Part::Same(*n),
        None => Part::New(leaf.iter().flat_map(chunks).collect()),
    };
    f.versions[n].parts = v.leaves.iter().map(part).collect();
}

/// Divides `e` into the given parts, which are in order, and the rest. True: it is one of the parts.
fn split(e: &Extent, parts: &[Extent]) -> Vec<(Extent, bool)> {
    let (mut out, mut at) = (Vec::new(), e.logical);
    for part in parts {
        if at < part.logical {
            out.push((cut(e, at, part.logical), false));
        }
        out.push((*part, true));
        at = part.end();
    }
    if at < e.end() {
        out.push((cut(e, at, e.end()), false));
    }
    out
}

/// A leaf without the places where `other` has an extent for which `counts` is true.
fn rest(leaf: &Leaf, other: &[Leaf], counts: impl Fn(&Extent) -> bool) -> Leaf {
    let rest: Vec<Extent> = leaf.iter().flat_map(|e| without(other, e, &counts)).collect();
    if rest == **leaf { Rc::clone(leaf) } else { Rc::new(rest) }
}

/// The parts of `e` where `leaves` has no extent for which `counts` is true.
pub(super) fn without(leaves: &[Leaf], e: &Extent, counts: impl Fn(&Extent) -> bool) -> Vec<Extent> {
    let (mut out, mut at) = (Vec::new(), e.logical);
    let mut push = |from: u64, to: u64| {
        if from < to {
            out.push(cut(e, from, to));
        }
    };
    for x in within(leaves, e.logical, e.end()).filter(counts) {
        push(at, x.logical);
        at = x.end();
    }
    push(at, e.end());
    out
}

/// If a version and its origin have lost the same tree node, and the origin got its part of the file back, the version gets it too.
fn restore_lost_parts(f: &mut FamilyPlan) {
    for n in 0..f.versions.len() {
        let Some(origin) = f.versions[n].origin.map(|o| &f.versions[o]) else { continue };
        let mut back = Vec::new();
        for (_, from, to) in f.versions[n].lost.iter().filter(|l| origin.lost.iter().any(|o| o.0 == l.0)) {
            let to = to.unwrap_or(u64::MAX);
            let is_inside = |l: &Leaf| l.first().is_some_and(|e| e.logical >= *from) && l.last().is_some_and(|e| e.end() <= to);
            for leaf in &origin.leaves {
                if is_inside(leaf) {
                    back.push(Rc::clone(leaf));
                } else {
                    let part: Vec<Extent> = within(std::slice::from_ref(leaf), *from, to).collect();
                    back.extend((!part.is_empty()).then(|| Rc::new(part)));
                }
            }
        }
        merge(&mut f.versions[n].leaves, back);
    }
}

/// Adds extents where `leaves` has holes.
fn merge(leaves: &mut Vec<Leaf>, new: Vec<Leaf>) {
    if new.is_empty() {
        return;
    }
    let mut all = std::mem::take(leaves);
    all.extend(new);
    all.sort_by_key(|l| l.first().map(|e| e.logical));
    for leaf in all {
        match leaves.last_mut() {
            Some(last) if last.last().zip(leaf.first()).is_some_and(|(a, b)| a.end() > b.logical) => {
                let both: Vec<Extent> = last.iter().chain(leaf.iter()).copied().collect();
                *last = Rc::new(without_overlaps(&both));
            }
            _ => leaves.push(leaf),
        }
    }
}

/// The versions of a family with their origins, origins first. If several versions were made from one that is lost, it is there too, empty.
fn in_order(d: Disk) -> Vec<Planned> {
    let mut all: Vec<Planned> = Vec::with_capacity(d.versions.len());
    for v in d.versions {
        let is_dying = v.fields.flags & FLAG_REAPING != 0;
        let leaves = if is_dying { Vec::new() } else { reachable(v.leaves) };
        let (ino, is_suspect, lost) = (v.ino, v.is_suspect, v.lost);
        all.push(Planned {
            ino,
            old: ino,
            fields: v.fields,
            leaves,
            lost,
            is_suspect,
            origin: None,
            children: Vec::new(),
            parts: Vec::new(),
        });
    }
    let numbers: BTreeMap<Ino, usize> = all.iter().enumerate().map(|(n, v)| (v.ino, n)).collect();
    let mut lost: BTreeMap<Ino, Vec<usize>> = BTreeMap::new();
    for n in 0..all.len() {
        let old = all[n].fields.origin;
        all[n].origin = numbers.get(&old).copied().filter(|o| all[*o].fields.flags & FLAG_FROZEN != 0);
        if old != 0 && all[n].origin.is_none() {
            lost.entry(old).or_default().push(n);
        }
    }
    for (old, children) in lost {
        let next = closest(&all, children[0]);
        if children.len() == 1 {
            all[children[0]].origin = next;
            continue;
        }
        let size = children.iter().map(|k| all[*k].fields.size).max().unwrap_or(0);
        let of = all[children[0]].fields;
        let flags = of.flags & !(FLAG_ORPHAN | FLAG_RETAINED | FLAG_PREALLOCATED) | FLAG_FROZEN;
        let fields = Inode { size, flags, orphan_slot: 0, mode: S_IFREG | of.mode & !S_IFMT, ..of };
        let new = all.len();
        children.iter().for_each(|k| all[*k].origin = Some(new));
        all.push(Planned {
            ino: 0,
            old,
            fields,
            leaves: Vec::new(),
            lost: Vec::new(),
            is_suspect: false,
            origin: next,
            children: Vec::new(),
            parts: Vec::new(),
        });
    }
    sorted(all)
}

/// The origin of version `n` is lost: finds the snapshot that has most of its blocks, so that they need not be copied.
fn closest(all: &[Planned], n: usize) -> Option<usize> {
    let v = &all[n];
    let count = |theirs: &[Leaf]| -> u64 {
        let shared: HashSet<*const Vec<Extent>> = theirs.iter().map(Rc::as_ptr).collect();
        let of_extent =
            |e: &Extent| within(theirs, e.logical, e.end()).filter(|x| is_same_place(x, e)).map(|x| u64::from(x.len)).sum::<u64>();
        let of_leaf = |l: &Leaf| {
            let is_shared = shared.contains(&Rc::as_ptr(l));
            l.iter().map(|e| if is_shared { u64::from(e.len) } else { of_extent(e) }).sum::<u64>()
        };
        v.leaves.iter().map(of_leaf).sum()
    };
    // versions that were made from this one have higher numbers
    let is_earlier = |o: &Planned| o.fields.flags & FLAG_FROZEN != 0 && o.fields.birth < v.fields.own_from;
    let earlier = all.iter().enumerate().filter(|(_, o)| is_earlier(o)).map(|(n, o)| (count(&o.leaves), o.fields.birth, n));
    earlier.max().filter(|(shared, ..)| *shared > 0).map(|(.., n)| n)
}

/// Puts origins before what was made from them. Breaks loops.
fn sorted(mut all: Vec<Planned>) -> Vec<Planned> {
    let mut depth = vec![0usize; all.len()];
    for n in 0..all.len() {
        let (mut at, mut steps) = (n, 0);
        while let Some(o) = all[at].origin {
            (at, steps) = (o, steps + 1);
            if steps > all.len() {
                all[n].origin = None;
                steps = 0;
                break;
            }
        }
        depth[n] = steps;
    }
    let mut order: Vec<usize> = (0..all.len()).collect();
    order.sort_by_key(|n| depth[*n]);
    let mut places = vec![0; all.len()];
    order.iter().enumerate().for_each(|(to, n)| places[*n] = to);
    let mut slots: Vec<Option<Planned>> = all.into_iter().map(Some).collect();
    let mut out: Vec<Planned> = order.iter().filter_map(|n| slots[*n].take()).collect();
    for n in 0..out.len() {
        out[n].origin = out[n].origin.map(|o| places[o]);
        if let Some(o) = out[n].origin {
            out[o].children.push(n);
        }
    }
    out
}

/// Without the places for data that was not written completely (`inode::STAGED`).
fn reachable(leaves: Vec<Leaf>) -> Vec<Leaf> {
    let keep = |l: Leaf| {
        if l.last().is_some_and(|e| e.end() > STAGED) { Rc::new(l.iter().copied().filter(|e| e.end() <= STAGED).collect()) } else { l }
    };
    leaves.into_iter().map(keep).filter(|l| !l.is_empty()).collect()
}
