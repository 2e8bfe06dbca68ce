//! Plans how to rebuild an inconsistent family of versions. `family_write` writes the result.

use super::extents::without_overlaps;
use super::family::{ScannedFamily, clip, is_same_mapping, within};
use super::inodes::{edit, place_of};
use super::plan::{Body, Chunk, FamilyPlan, Leaf, NameRecord, Part, VersionPlan};
use super::report::{Did, RepairError};
use super::round::Repair;
use crate::check::Code;
use luna_format::inode::{
    Extent, FLAG_ORPHAN, FLAG_PREALLOCATED, FLAG_REAPING, FLAG_RETAINED, FLAG_SNAPSHOT, Inode, Layout, S_IFMT, S_IFREG, STAGED,
};
use luna_format::{Block, Ino};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::rc::Rc;

impl Repair<'_> {
    /// Plans the rebuild of all broken families. Their blocks are claimed after those of all other files.
    pub(super) fn plan_families(&mut self, all: Vec<ScannedFamily>) -> Result<(), RepairError> {
        let mut plans = Vec::new();
        for scanned in all.into_iter().filter(|scanned| scanned.is_broken) {
            scanned.metadata.iter().for_each(|block| self.space.free_later(*block));
            let mut f = FamilyPlan { family: scanned.family, versions: plan_versions(scanned) };
            self.fill_holes(&mut f);
            restore_lost_parts(&mut f);
            (0..f.versions.len()).for_each(|n| plan_sharing(&mut f, n));
            // Trusted extents claim first, so that they keep any multiply-claimed blocks.
            let mut dropped: Vec<Extent> = (0..f.versions.len()).flat_map(|n| self.claim_chunks(&mut f, n, true)).collect();
            dropped.extend((0..f.versions.len()).flat_map(|n| self.claim_chunks(&mut f, n, false)));
            for v in f.versions.iter().filter(|v| v.ino != 0) {
                if dropped.iter().any(|gap| within(&v.leaves, gap.logical, gap.end()).any(|e| is_same_mapping(&e, gap))) {
                    self.damaged.add(v.ino, Code::U01);
                }
            }
            plans.push(f);
        }
        // All blocks in use are claimed now.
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

    /// Fills the holes in damaged origins, and corrects their suspect extents. An origin must have mapped every block that a child still
    /// inherits.
    fn fill_holes(&mut self, f: &mut FamilyPlan) {
        for n in (0..f.versions.len()).rev() {
            let v = &f.versions[n];
            // A version whose origin was lost may inherit blocks that its substitute origin never mapped.
            let is_from = |o: &usize| f.versions[*o].old == v.fields.origin;
            let has_lost = |o: &usize| f.versions[*o].ino == 0 || f.versions[*o].is_suspect || !f.versions[*o].lost.is_empty();
            let Some(origin) = v.origin.filter(is_from).filter(has_lost).filter(|_| !v.is_suspect) else { continue };
            let o = &f.versions[origin];
            let mut origin_leaves = f.versions[origin].leaves.clone();
            // An origin cannot have mapped blocks that were born after it. The generation of a lost origin is unknown.
            let own_from = if o.ino == 0 { v.fields.own_from } else { v.fields.own_from.min(o.fields.birth.saturating_add(1)) };
            if o.is_suspect {
                let known: HashSet<*const Vec<Extent>> = v.leaves.iter().map(Rc::as_ptr).collect();
                let is_inherited = |e: &Extent| e.birth() < own_from;
                origin_leaves = origin_leaves
                    .iter()
                    .map(|l| if known.contains(&Rc::as_ptr(l)) { Rc::clone(l) } else { subtract(l, &v.leaves, is_inherited) })
                    .collect();
                origin_leaves.retain(|l| !l.is_empty());
            }
            let known: HashSet<*const Vec<Extent>> = origin_leaves.iter().map(Rc::as_ptr).collect();
            let mut restored: Vec<Leaf> = Vec::new();
            for leaf in v.leaves.iter().filter(|l| !known.contains(&Rc::as_ptr(l))) {
                let inherited = leaf.iter().filter(|e| e.birth() < own_from);
                let missing: Vec<Extent> = inherited.flat_map(|e| without(&origin_leaves, e, |_| true)).collect();
                if !missing.is_empty() {
                    restored.push(if missing == **leaf { Rc::clone(leaf) } else { Rc::new(missing) });
                }
            }
            let blocks: u64 = restored.iter().flat_map(|l| l.iter()).map(|e| u64::from(e.len)).sum();
            merge(&mut origin_leaves, restored);
            let o = &mut f.versions[origin];
            o.leaves = origin_leaves;
            if blocks > 0 && o.ino != 0 {
                let place = self.place(o.ino);
                self.report_fix(Did::new(Code::V04, place, format!("{blocks} blocks are restored from one of its children")));
            }
        }
    }

    /// Claims the blocks that a version owns. With `only_certain`, a suspect version claims only those that a trusted child inherits at the
    /// same offset. Returns the extents that it had to drop, which its heirs lose too.
    fn claim_chunks(&mut self, f: &mut FamilyPlan, n: usize, only_certain: bool) -> Vec<Extent> {
        let mut dropped = Vec::new();
        let mut parts = std::mem::take(&mut f.versions[n].parts);
        let v = &f.versions[n];
        // The number of a lost version is no inode any more, or that of another file.
        let keeps_number_unmarked = v.ino == 0 && !self.damaged.repaired.contains_key(&v.old);
        let children: Vec<&VersionPlan> = v.children.iter().map(|k| &f.versions[*k]).filter(|k| !k.is_suspect).collect();
        for part in &mut parts {
            let Part::New(chunks) = part else { continue };
            for chunk in std::mem::take(chunks) {
                let Chunk::Unclaimed(e) = chunk else {
                    chunks.push(chunk);
                    continue;
                };
                let mut uncertain = if v.is_suspect { vec![e] } else { Vec::new() };
                for k in &children {
                    let is_inherited = |x: &Extent| is_same_mapping(x, &e) && x.birth() < k.fields.own_from;
                    uncertain = uncertain.iter().flat_map(|e| without(&k.leaves, e, is_inherited)).collect();
                }
                for (x, is_uncertain) in split(&e, &uncertain) {
                    if is_uncertain && only_certain {
                        chunks.push(Chunk::Unclaimed(x));
                        continue;
                    }
                    let mut new = Vec::new();
                    self.claim_extent(v.old, x, is_uncertain, &mut false, &mut new);
                    dropped.extend(without(&[Rc::new(new.iter().map(|kept| kept.extent).collect())], &x, |_| true));
                    chunks.extend(new.into_iter().map(Chunk::Own));
                }
            }
        }
        if keeps_number_unmarked {
            self.damaged.repaired.remove(&v.old);
        }
        f.versions[n].parts = parts;
        dropped
    }

    /// Creates the inode of a lost version, and names it in `lost+found`.
    fn name_lost_version(&mut self, f: &mut FamilyPlan, n: usize) -> Result<(), RepairError> {
        let ino = self.space.allocate_metadata(&self.io)?;
        let old = f.versions[n].old;
        self.space.mark_inode_seen(ino);
        let generation = self.io.version();
        let now = self.now_ns;
        let mut b = Block::zeroed();
        edit(&mut b, |i| {
            *i = f.versions[n].fields;
            i.nlink = 1;
            i.generation = generation;
            i.layout = Layout::Empty as u8;
            i.xattr_block = 0;
            i.atime_ns = now;
            i.mtime_ns = now;
            i.ctime_ns = now;
            i.btime_ns = now;
        });
        let name = format!("#{old}").into_bytes();
        let text = format!("the lost snapshot is restored as lost+found/#{old}, from the blocks that its children still share");
        self.report_fix(Did::lost(Code::V01, place_of(old), text, "its name"));
        self.lost_names.push(NameRecord { hash: 0, name, ino, generation, kind: (S_IFREG >> 12) as u8 });
        self.created.insert(ino);
        // It lacks whatever all of its children have overwritten.
        self.damaged.add(ino, Code::V01);
        self.plan(ino, b, Body::AsIs);
        f.versions[n].ino = ino;
        Ok(())
    }
}

/// Decides which blocks a version inherits from its origin.
fn plan_sharing(f: &mut FamilyPlan, n: usize) {
    let v = &f.versions[n];
    let origin_leaves: &[Leaf] = v.origin.map_or(&[], |o| &f.versions[o].leaves);
    let same: HashMap<*const Vec<Extent>, usize> = origin_leaves.iter().enumerate().map(|(n, l)| (Rc::as_ptr(l), n)).collect();
    let chunk = |(x, is_own): (Extent, bool)| if is_own { Chunk::Unclaimed(x) } else { Chunk::Inherited(x.logical, x.end()) };
    let chunks = |e: &Extent| split(e, &without(origin_leaves, e, |x| is_same_mapping(x, e))).into_iter().map(chunk).collect::<Vec<_>>();
    let part = |leaf: &Leaf| match same.get(&Rc::as_ptr(leaf)) {
        Some(n) => Part::Same(*n),
        None => Part::New(leaf.iter().flat_map(chunks).collect()),
    };
    f.versions[n].parts = v.leaves.iter().map(part).collect();
}

/// Splits `e` at the sorted `parts`. The flag is true for these parts, and false for the gaps around them.
fn split(e: &Extent, parts: &[Extent]) -> Vec<(Extent, bool)> {
    let mut out = Vec::new();
    let mut at = e.logical;
    for part in parts {
        if at < part.logical {
            out.push((clip(e, at, part.logical), false));
        }
        out.push((*part, true));
        at = part.end();
    }
    if at < e.end() {
        out.push((clip(e, at, e.end()), false));
    }
    out
}

/// A leaf without the ranges where `other` has an extent for which `is_relevant` is true.
fn subtract(leaf: &Leaf, other: &[Leaf], is_relevant: impl Fn(&Extent) -> bool) -> Leaf {
    let rest: Vec<Extent> = leaf.iter().flat_map(|e| without(other, e, &is_relevant)).collect();
    if rest == **leaf { Rc::clone(leaf) } else { Rc::new(rest) }
}

/// The parts of `e` where `leaves` has no extent for which `is_relevant` is true.
pub(super) fn without(leaves: &[Leaf], e: &Extent, is_relevant: impl Fn(&Extent) -> bool) -> Vec<Extent> {
    let mut out = Vec::new();
    let mut at = e.logical;
    let mut push = |from: u64, to: u64| {
        if from < to {
            out.push(clip(e, from, to));
        }
    };
    for x in within(leaves, e.logical, e.end()).filter(is_relevant) {
        push(at, x.logical);
        at = x.end();
    }
    push(at, e.end());
    out
}

/// If a version and its origin have lost the same tree node, the version gets whatever was restored in that range of the origin.
fn restore_lost_parts(f: &mut FamilyPlan) {
    for n in 0..f.versions.len() {
        let Some(origin) = f.versions[n].origin.map(|o| &f.versions[o]) else { continue };
        let mut restored = Vec::new();
        for lost in f.versions[n].lost.iter().filter(|l| origin.lost.iter().any(|o| o.block == l.block)) {
            let from = lost.bounds.low;
            let to = lost.bounds.high.unwrap_or(u64::MAX);
            let is_inside = |l: &Leaf| l.first().is_some_and(|e| e.logical >= from) && l.last().is_some_and(|e| e.end() <= to);
            for leaf in &origin.leaves {
                if is_inside(leaf) {
                    restored.push(Rc::clone(leaf));
                } else {
                    let part: Vec<Extent> = within(std::slice::from_ref(leaf), from, to).collect();
                    restored.extend((!part.is_empty()).then(|| Rc::new(part)));
                }
            }
        }
        merge(&mut f.versions[n].leaves, restored);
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

/// The versions of a family, origins first. Includes an empty placeholder for each lost origin with several children.
fn plan_versions(scanned: ScannedFamily) -> Vec<VersionPlan> {
    let mut all: Vec<VersionPlan> = Vec::with_capacity(scanned.versions.len());
    for v in scanned.versions {
        let is_being_freed = v.fields.flags & FLAG_REAPING != 0;
        let leaves = if is_being_freed { Vec::new() } else { without_staged(v.leaves) };
        all.push(VersionPlan {
            ino: v.ino,
            old: v.ino,
            fields: v.fields,
            leaves,
            lost: v.lost,
            is_suspect: v.is_suspect,
            origin: None,
            children: Vec::new(),
            parts: Vec::new(),
        });
    }
    let numbers: BTreeMap<Ino, usize> = all.iter().enumerate().map(|(n, v)| (v.ino, n)).collect();
    let mut lost: BTreeMap<Ino, Vec<usize>> = BTreeMap::new();
    for n in 0..all.len() {
        let old = all[n].fields.origin;
        all[n].origin = numbers.get(&old).copied().filter(|o| all[*o].fields.flags & FLAG_SNAPSHOT != 0);
        if old != 0 && all[n].origin.is_none() {
            lost.entry(old).or_default().push(n);
        }
    }
    for (old, children) in lost {
        let next = substitute_origin(&all, children[0]);
        if children.len() == 1 {
            all[children[0]].origin = next;
            continue;
        }
        let size = children.iter().map(|k| all[*k].fields.size).max().unwrap_or(0);
        let of = all[children[0]].fields;
        let flags = of.flags & !(FLAG_ORPHAN | FLAG_RETAINED | FLAG_PREALLOCATED) | FLAG_SNAPSHOT;
        let fields = Inode { size, flags, orphan_slot: 0, mode: S_IFREG | of.mode & !S_IFMT, ..of };
        let new = all.len();
        children.iter().for_each(|k| all[*k].origin = Some(new));
        all.push(VersionPlan {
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
    sort_by_ancestry(all)
}

/// Finds a substitute for the lost origin of version `n`: the snapshot that shares the most blocks with it, so that they need no copy.
fn substitute_origin(all: &[VersionPlan], n: usize) -> Option<usize> {
    let v = &all[n];
    let count = |origin_leaves: &[Leaf]| -> u64 {
        let shared: HashSet<*const Vec<Extent>> = origin_leaves.iter().map(Rc::as_ptr).collect();
        let of_extent =
            |e: &Extent| within(origin_leaves, e.logical, e.end()).filter(|x| is_same_mapping(x, e)).map(|x| u64::from(x.len)).sum::<u64>();
        let of_leaf = |l: &Leaf| {
            let is_shared = shared.contains(&Rc::as_ptr(l));
            l.iter().map(|e| if is_shared { u64::from(e.len) } else { of_extent(e) }).sum::<u64>()
        };
        v.leaves.iter().map(of_leaf).sum()
    };
    // Descendants of this version have higher birth generations.
    let is_earlier = |o: &VersionPlan| o.fields.flags & FLAG_SNAPSHOT != 0 && o.fields.birth < v.fields.own_from;
    let earlier = all.iter().enumerate().filter(|(_, o)| is_earlier(o)).map(|(n, o)| (count(&o.leaves), o.fields.birth, n));
    earlier.max().filter(|(shared, ..)| *shared > 0).map(|(.., n)| n)
}

/// Sorts origins before their children, and breaks cycles.
fn sort_by_ancestry(mut all: Vec<VersionPlan>) -> Vec<VersionPlan> {
    let mut depth = vec![0usize; all.len()];
    for n in 0..all.len() {
        let mut at = n;
        let mut steps = 0;
        while let Some(o) = all[at].origin {
            at = o;
            steps += 1;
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
    let mut positions = vec![0; all.len()];
    order.iter().enumerate().for_each(|(to, n)| positions[*n] = to);
    let mut slots: Vec<Option<VersionPlan>> = all.into_iter().map(Some).collect();
    let mut out: Vec<VersionPlan> = order.iter().filter_map(|n| slots[*n].take()).collect();
    for n in 0..out.len() {
        out[n].origin = out[n].origin.map(|o| positions[o]);
        if let Some(o) = out[n].origin {
            out[o].children.push(n);
        }
    }
    out
}

/// Removes the extents in the staging area (`inode::STAGED`): the spare extent, and those of unfinished copy-on-write or defragmentation.
fn without_staged(leaves: Vec<Leaf>) -> Vec<Leaf> {
    let keep = |l: Leaf| {
        if l.last().is_some_and(|e| e.end() > STAGED) { Rc::new(l.iter().copied().filter(|e| e.end() <= STAGED).collect()) } else { l }
    };
    leaves.into_iter().map(keep).filter(|l| !l.is_empty()).collect()
}
