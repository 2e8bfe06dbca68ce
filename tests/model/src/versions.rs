//! Model of snapshots and clones: which version of a disk owns a block, and who may free it.
//!
//! A version is one inode. It has a map of two levels, a birth number for what it allocates now (`birth`), the first birth number that it
//! owns (`own_from`), the frozen version that it was made from (`origin`), and a list of inherited things that it maps no longer (`dropped`). A
//! thing is a data block or a leaf of the map.
//!
//! Unlike the other models, this one has too many states to visit all. [`run`] makes a random history and checks every invariant after each
//! step; the tests run thousands of histories. It knows no hosts, journals or caches.

use std::collections::{BTreeMap, BTreeSet};

const LEAVES: usize = 3;
const SLOTS: usize = 4;
const BLOCKS: usize = LEAVES * SLOTS;
/// Maximum number of versions with a name.
const NAMED: usize = 12;
const STEPS: u32 = 120;

type Address = u32;
type Number = u32;
type Birth = u32;

/// A rule that can be left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// An inherited thing that is no longer mapped is forgotten.
    DroppedNotNoted,
    /// An inherited leaf is changed in place.
    InheritedLeafChanged,
    /// An inherited block is overwritten in place.
    InheritedBlockOverwritten,
    /// The list of dropped things stays with the disk at a snapshot.
    ListStaysWithDisk,
    /// The disk owns what it has just shared.
    OwnFromNotRaised,
    /// A version that several were made from is handed over to one of them.
    HandedOverTooEarly,
    /// At the handover, the list of the deleted version is forgotten.
    ListForgotten,
    /// The sweep frees things that another version owns.
    InheritedSwept,
    /// A disk leaves its origin although it borrows something.
    LeftTooEarly,
    /// A disk that is rolled back can get the birth number that it had before.
    BirthFalls,
    /// An inherited block is merged with one that the disk owns.
    InheritedMerged,
    /// Blocks of two ancestors are merged.
    AncestorsMerged,
}

impl Mutant {
    /// All mutants.
    pub const ALL: [Self; 12] = [
        Self::DroppedNotNoted,
        Self::InheritedLeafChanged,
        Self::InheritedBlockOverwritten,
        Self::ListStaysWithDisk,
        Self::OwnFromNotRaised,
        Self::HandedOverTooEarly,
        Self::ListForgotten,
        Self::InheritedSwept,
        Self::LeftTooEarly,
        Self::BirthFalls,
        Self::InheritedMerged,
        Self::AncestorsMerged,
    ];
}

#[derive(Clone, Default)]
struct Version {
    birth: Birth,
    own_from: Birth,
    origin: Option<Number>,
    /// How many versions have this one as origin.
    children: u32,
    /// XOR of their numbers: with one child, its number.
    successor: Number,
    is_frozen: bool,
    is_named: bool,
    dropped: Vec<(Address, Birth)>,
    root: [Option<Address>; LEAVES],
    /// What a program must read.
    expected: BTreeMap<usize, u32>,
}

#[derive(Clone, Default)]
struct Leaf {
    birth: Birth,
    slots: [Option<(Address, Birth)>; SLOTS],
}

struct World {
    mutant: Option<Mutant>,
    next: Address,
    allocated: BTreeSet<Address>,
    data: BTreeMap<Address, u32>,
    leaves: BTreeMap<Address, Leaf>,
    versions: BTreeMap<Number, Version>,
    next_version: Number,
    /// Disks that borrowed nothing when they had this birth number. Programs may use what shows that at any later time.
    proofs: Vec<(Number, Birth)>,
}

/// Makes one random history. The error says which invariant does not hold.
pub fn run(seed: u64, mutant: Option<Mutant>) -> Result<(), &'static str> {
    let mut random = Random(seed.wrapping_add(1).wrapping_mul(0x9E37_79B9_7F4A_7C15));
    let mut w = World {
        mutant,
        next: 0,
        allocated: BTreeSet::new(),
        data: BTreeMap::new(),
        leaves: BTreeMap::new(),
        versions: BTreeMap::new(),
        next_version: 0,
        proofs: Vec::new(),
    };
    w.add(Version { is_named: true, ..Version::default() });
    for n in 0..STEPS {
        w.step(&mut random, n)?;
        w.check()?;
    }
    while let Some(v) = w.versions.iter().find(|(_, v)| v.is_named).map(|(v, _)| *v) {
        w.delete(v)?;
        w.check()?;
    }
    if w.allocated.is_empty() { Ok(()) } else { Err("everything is free after all versions are deleted") }
}

impl World {
    fn step(&mut self, random: &mut Random, n: u32) -> Result<(), &'static str> {
        let named: Vec<Number> = self.versions.iter().filter(|(_, v)| v.is_named).map(|(n, _)| *n).collect();
        let (frozen, live): (Vec<Number>, Vec<Number>) = named.iter().partition(|n| self.versions[n].is_frozen);
        let block = random.below(BLOCKS);
        match random.below(100) {
            0..5 if !live.is_empty() => self.merge(random.of(&live), block / SLOTS),
            5..55 if !live.is_empty() => self.write(random.of(&live), block, n),
            55..65 if !live.is_empty() => self.punch(random.of(&live), block),
            65..75 if !live.is_empty() && named.len() < NAMED => self.freeze(random.of(&live), true).map(drop),
            75..82 if !named.is_empty() && named.len() < NAMED => self.clone_of(random.of(&named)),
            82..86 if !frozen.is_empty() && !live.is_empty() => self.roll_back(random.of(&live), random.of(&frozen)),
            86..94 if named.len() > 1 => self.delete(random.of(&named)),
            94..96 if !live.is_empty() => self.copy_inherited(random.of(&live)),
            96..98 if !self.proofs.is_empty() => {
                let (disk, birth) = self.proofs[random.below(self.proofs.len())];
                self.leave(disk, birth)
            }
            _ => {
                let all: Vec<Number> = self.versions.keys().copied().collect();
                if all.is_empty() { Ok(()) } else { self.sweep(random.of(&all), random.below(4)) }
            }
        }
    }

    fn has(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn version(&mut self, n: Number) -> Result<&mut Version, &'static str> {
        self.versions.get_mut(&n).ok_or("each origin and heir exists")
    }

    fn leaf(&mut self, a: Address) -> Result<&mut Leaf, &'static str> {
        self.leaves.get_mut(&a).ok_or("no mapped leaf is free")
    }

    fn add(&mut self, v: Version) -> Number {
        self.next_version += 1;
        self.versions.insert(self.next_version, v);
        self.next_version
    }

    fn allocate(&mut self) -> Address {
        self.next += 1;
        self.allocated.insert(self.next);
        self.next
    }

    fn free(&mut self, a: Address) -> Result<(), &'static str> {
        self.data.remove(&a);
        self.leaves.remove(&a);
        if self.allocated.remove(&a) { Ok(()) } else { Err("nothing is freed twice") }
    }

    /// Version `n` maps the thing at `a` no longer.
    fn drop_thing(&mut self, n: Number, (a, birth): (Address, Birth)) -> Result<(), &'static str> {
        let is_noted = !self.has(Mutant::DroppedNotNoted);
        let v = self.version(n)?;
        if birth >= v.own_from {
            return self.free(a);
        }
        if is_noted {
            v.dropped.push((a, birth));
        }
        Ok(())
    }

    /// A leaf that the version may change. An inherited one is copied.
    fn own_leaf(&mut self, n: Number, i: usize) -> Result<Address, &'static str> {
        let in_place = self.has(Mutant::InheritedLeafChanged);
        let Version { birth, own_from, root, .. } = self.version(n)?.clone();
        let Some(old) = root[i] else {
            let new = self.allocate();
            self.leaves.insert(new, Leaf { birth, ..Leaf::default() });
            self.version(n)?.root[i] = Some(new);
            return Ok(new);
        };
        let leaf = self.leaf(old)?;
        if leaf.birth >= own_from || in_place {
            leaf.birth = if in_place { leaf.birth } else { leaf.birth.max(birth) };
            return Ok(old);
        }
        let copy = Leaf { birth, slots: leaf.slots };
        let inherited_since = leaf.birth;
        let new = self.allocate();
        self.leaves.insert(new, copy);
        self.version(n)?.root[i] = Some(new);
        self.drop_thing(n, (old, inherited_since))?;
        Ok(new)
    }

    fn mapped(&self, v: &Version, block: usize) -> Option<(Address, Birth)> {
        v.root[block / SLOTS].and_then(|a| self.leaves.get(&a)?.slots[block % SLOTS])
    }

    fn write(&mut self, n: Number, block: usize, value: u32) -> Result<(), &'static str> {
        let in_place = self.has(Mutant::InheritedBlockOverwritten);
        let old = self.mapped(&self.versions[&n], block);
        let v = self.version(n)?;
        v.expected.insert(block, value);
        let birth = v.birth;
        if let Some((a, _)) = old.filter(|(_, birth)| *birth >= v.own_from || in_place) {
            self.data.insert(a, value);
            return Ok(());
        }
        let leaf = self.own_leaf(n, block / SLOTS)?;
        let new = self.allocate();
        self.data.insert(new, value);
        self.leaf(leaf)?.slots[block % SLOTS] = Some((new, birth));
        old.map_or(Ok(()), |old| self.drop_thing(n, old))
    }

    fn punch(&mut self, n: Number, block: usize) -> Result<(), &'static str> {
        let old = self.mapped(&self.versions[&n], block);
        self.version(n)?.expected.remove(&block);
        let Some(old) = old else { return Ok(()) };
        let leaf = self.own_leaf(n, block / SLOTS)?;
        self.leaf(leaf)?.slots[block % SLOTS] = None;
        self.drop_thing(n, old)
    }

    /// Merging extents gives the blocks of a leaf that have the same owner the highest birth number among them.
    fn merge(&mut self, n: Number, index: usize) -> Result<(), &'static str> {
        let line = std::iter::successors(self.versions.get(&n), |version| self.versions.get(&version.origin?));
        let mut bounds: Vec<Birth> = line.map(|version| version.own_from).collect();
        match self.mutant {
            Some(Mutant::InheritedMerged) => bounds.clear(),
            Some(Mutant::AncestorsMerged) => bounds.truncate(1),
            _ => {}
        }
        let owner = |birth: Birth| bounds.iter().position(|own_from| *own_from <= birth);
        let address = self.own_leaf(n, index)?;
        let slots = &mut self.leaf(address)?.slots;
        let births: Vec<Birth> = slots.iter().flatten().map(|(_, birth)| *birth).collect();
        for (_, birth) in slots.iter_mut().flatten() {
            *birth = births.iter().copied().filter(|other| owner(*other) == owner(*birth)).fold(*birth, Birth::max);
        }
        Ok(())
    }

    /// The present state of disk `n` becomes a frozen version, and the disk goes on as its child.
    fn freeze(&mut self, n: Number, is_named: bool) -> Result<Number, &'static str> {
        let keeps_list = self.has(Mutant::ListStaysWithDisk);
        let mut frozen = Version { children: 0, successor: 0, is_frozen: true, is_named, ..self.version(n)?.clone() };
        if keeps_list {
            frozen.dropped.clear();
        } else {
            self.version(n)?.dropped.clear();
        }
        let origin = frozen.origin;
        let s = self.add(frozen);
        if let Some(origin) = origin {
            self.version(origin)?.successor ^= n ^ s;
        }
        self.borrow(n, s)?;
        Ok(s)
    }

    /// Version `n` gets the content of the frozen version `s`. All of it is inherited.
    fn borrow(&mut self, n: Number, s: Number) -> Result<(), &'static str> {
        let (raises, falls) = (!self.has(Mutant::OwnFromNotRaised), self.has(Mutant::BirthFalls));
        let from = self.version(s)?;
        from.children += 1;
        from.successor ^= n;
        let (own_from, root, expected) = (from.birth + 1, from.root, from.expected.clone());
        let v = self.version(n)?;
        v.birth = if falls { own_from } else { own_from.max(v.birth + 1) };
        (v.origin, v.root, v.expected) = (Some(s), root, expected);
        v.own_from = if raises { own_from } else { v.own_from };
        Ok(())
    }

    fn clone_of(&mut self, n: Number) -> Result<(), &'static str> {
        let from = if self.version(n)?.is_frozen { n } else { self.freeze(n, false)? };
        let new = self.add(Version { is_named: true, ..Version::default() });
        self.borrow(new, from)
    }

    /// Disk `n` gets the content of snapshot `s`. Its present state becomes a version without a name, and is deleted.
    fn roll_back(&mut self, n: Number, s: Number) -> Result<(), &'static str> {
        let old = Version { is_frozen: true, is_named: false, ..self.version(n)?.clone() };
        let origin = old.origin;
        let z = self.add(old);
        if let Some(origin) = origin {
            self.version(origin)?.successor ^= n ^ z;
        }
        self.version(n)?.dropped.clear();
        self.borrow(n, s)?;
        self.delete(z)
    }

    /// Disk `n` copies what it borrows.
    fn copy_inherited(&mut self, n: Number) -> Result<(), &'static str> {
        let v = self.version(n)?.clone();
        if !self.has(Mutant::LeftTooEarly) {
            v.expected.iter().try_for_each(|(block, value)| self.write(n, *block, *value))?;
            (0..LEAVES).filter(|i| v.root[*i].is_some()).try_for_each(|i| self.own_leaf(n, i).map(drop))?;
        }
        self.proofs.push((n, v.birth));
        Ok(())
    }

    /// Disk `n` leaves its origin, if it has borrowed nothing since it had this birth number. A version without content takes its place there,
    /// and is deleted.
    fn leave(&mut self, n: Number, birth: Birth) -> Result<(), &'static str> {
        let Some(v) = self.versions.get(&n).filter(|v| v.is_named && !v.is_frozen && v.birth == birth).cloned() else { return Ok(()) };
        let Some(origin) = v.origin else { return Ok(()) };
        let dropped = std::mem::take(&mut self.version(n)?.dropped);
        let z = self.add(Version { is_frozen: true, is_named: false, root: [None; LEAVES], expected: BTreeMap::new(), dropped, ..v });
        self.version(origin)?.successor ^= n ^ z;
        self.version(n)?.origin = None;
        self.delete(z)
    }

    /// Frees up to `most` things in the list that belong to the version by now.
    fn sweep(&mut self, n: Number, mut most: usize) -> Result<(), &'static str> {
        let frees_all = self.has(Mutant::InheritedSwept);
        let v = self.version(n)?;
        let (own_from, list) = (v.own_from, std::mem::take(&mut v.dropped));
        for (a, birth) in list {
            if most > 0 && (birth >= own_from || frees_all) {
                self.free(a)?;
                most -= 1;
            } else {
                self.version(n)?.dropped.push((a, birth));
            }
        }
        Ok(())
    }

    fn delete(&mut self, n: Number) -> Result<(), &'static str> {
        let early = self.has(Mutant::HandedOverTooEarly);
        self.version(n)?.is_named = false;
        let v = self.version(n)?.clone();
        if v.children >= 2 && !early {
            return Ok(());
        }
        if v.children == 0 {
            self.free_all(n)?;
            if let Some(origin) = v.origin {
                let origin = self.version(origin)?;
                (origin.children, origin.successor) = (origin.children - 1, origin.successor ^ n);
            }
        } else {
            let successor = if v.children == 1 { v.successor } else { self.children_of(n)[0] };
            let list = if self.has(Mutant::ListForgotten) { Vec::new() } else { v.dropped };
            let child = self.version(successor)?;
            (child.own_from, child.origin) = (v.own_from, v.origin);
            child.dropped.extend(list);
            if let Some(origin) = v.origin {
                self.version(origin)?.successor ^= n ^ successor;
            }
        }
        self.versions.remove(&n);
        match v.origin.and_then(|o| self.versions.get(&o).map(|v| (o, v.clone()))) {
            // a version without a name lives as long as several were made from it
            Some((origin, o)) if !o.is_named && v.children == 0 => self.delete(origin),
            _ => Ok(()),
        }
    }

    /// Frees all that a version without children owns. Inherited leaves are not entered.
    fn free_all(&mut self, n: Number) -> Result<(), &'static str> {
        self.sweep(n, usize::MAX)?;
        let Version { own_from, root, .. } = self.version(n)?.clone();
        for a in root.into_iter().flatten() {
            let leaf = self.leaf(a)?.clone();
            if leaf.birth >= own_from {
                leaf.slots.into_iter().flatten().filter(|(_, birth)| *birth >= own_from).try_for_each(|(block, _)| self.free(block))?;
                self.free(a)?;
            }
        }
        Ok(())
    }

    fn children_of(&self, n: Number) -> Vec<Number> {
        self.versions.iter().filter(|(_, v)| v.origin == Some(n)).map(|(n, _)| *n).collect()
    }

    /// All things that a version maps, with their births.
    fn things(&self, v: &Version) -> Result<BTreeMap<Address, Birth>, &'static str> {
        let mut all = BTreeMap::new();
        for a in v.root.into_iter().flatten() {
            let leaf = self.leaves.get(&a).ok_or("no mapped leaf is free")?;
            all.insert(a, leaf.birth);
            all.extend(leaf.slots.into_iter().flatten());
        }
        Ok(all)
    }

    fn check(&self) -> Result<(), &'static str> {
        let mut owned = BTreeSet::new();
        for (n, v) in &self.versions {
            for block in 0..BLOCKS {
                let found = self.mapped(v, block).and_then(|(a, _)| self.data.get(&a));
                if found != v.expected.get(&block) {
                    return Err("each version reads its own content");
                }
            }
            let (things, dropped) = (self.things(v)?, v.dropped.iter().copied());
            for (a, _) in things.clone().into_iter().chain(dropped.clone()).filter(|(_, birth)| *birth >= v.own_from) {
                if !owned.insert(a) {
                    return Err("each thing has one owner");
                }
            }
            let is_inherited = |(_, birth): &(Address, Birth)| *birth < v.own_from;
            let inherited: BTreeSet<Address> = things.into_iter().filter(is_inherited).map(|t| t.0).collect();
            let gone: BTreeSet<Address> = dropped.filter(is_inherited).map(|t| t.0).collect();
            let origin = v.origin.map(|o| self.versions.get(&o).ok_or("each origin and heir exists")).transpose()?;
            let theirs = origin.map(|o| self.things(o)).transpose()?.unwrap_or_default();
            if !inherited.is_disjoint(&gone) || !inherited.union(&gone).eq(theirs.keys()) {
                return Err("what a version borrows, and what it has dropped, is all that its origin has");
            }
            let children = self.children_of(*n);
            if (children.len() as u32, children.iter().fold(0, |all, child| all ^ child)) != (v.children, v.successor) {
                return Err("the kids are counted");
            }
            if !v.is_named && v.children < 2 {
                return Err("a version without a name has several kids");
            }
        }
        if owned == self.allocated { Ok(()) } else { Err("each thing has an owner") }
    }
}

/// A small generator: the histories must stay the same when a library changes.
struct Random(u64);

impl Random {
    fn below(&mut self, n: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 33) as usize % n
    }

    fn of(&mut self, list: &[Number]) -> Number {
        list[self.below(list.len())]
    }
}
