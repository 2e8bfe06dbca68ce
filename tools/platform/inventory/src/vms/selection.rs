//! Decides which VMs a word on the command line means. All commands that take a VM use this.
//!
//! A VM keeps its path when its guest is renamed, so the same word can be the path of one VM and the name of another.
//!
//! Invariants:
//! - Neither a path nor a name takes precedence. A word that leads to different VMs as one and as the other is refused.
//! - A refusal offers a spelling for each VM, which has been tried on the same candidates.
//! - A word that begins with `./` or `/` is never a name.

use super::{Catalog, Description};
use crate::jobs::JobStore;
use anyhow::{Error, Result, anyhow};
use luna_client::escape::escaped;
use luna_client::{mounts, paste, progress};
use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

/// The path of the VM that the images in the root of a volume form. Its source is empty.
const ROOT_VM: &str = ".";

/// The source of a VM as output shows it and commands take it.
pub fn shown_source(source: &str) -> &str {
    if source.is_empty() { ROOT_VM } else { source }
}

/// The source of a VM as a table shows it. A dot would look like the name of a guest there.
pub fn listed_source(source: &str) -> &str {
    if source.is_empty() { "(top directory)" } else { source }
}

/// A VM that a command could work on.
#[derive(Clone, Debug, Default)]
pub struct Candidate {
    /// Its path, relative to the root of its volume.
    pub source: PathBuf,
    /// What its platform calls it. A VM with neither a definition nor a Kubernetes claim has no names.
    pub names: Vec<String>,
    /// The absolute path of the directory with its copies.
    pub directory: Option<PathBuf>,
    /// Describes its volume, if the command could mean several. Only its directory then identifies it.
    pub volume: Option<String>,
    /// It gets no more copies, so it yields its name to a VM that does.
    pub is_discontinued: bool,
}

/// How much a path selects.
#[derive(Clone, Copy, Debug)]
pub enum Reach<'a> {
    /// All VMs in and below it, on any volume.
    Tree {
        /// The directory of a candidate may be given relative to this one.
        base: &'a Path,
    },
    /// Exactly one VM.
    Single,
}

/// What a word has turned out to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// The directory with the copies of a VM.
    Directory,
    /// A path from the root of the volume.
    Path,
    /// An ID, a name, or the end of a path.
    Name,
}

/// The meaning of a word.
#[derive(Debug)]
pub struct Selected {
    /// How it was understood.
    pub reading: Reading,
    /// The positions of the candidates in ascending order. It is empty if the word means none of them.
    pub indexes: Vec<usize>,
}

/// The VMs among which a command chooses.
#[derive(Clone, Copy, Debug)]
pub struct VmSelector<'a> {
    /// In any order.
    pub candidates: &'a [Candidate],
    /// How much a path selects.
    pub reach: Reach<'a>,
}

fn is_among(names: &[String], word: &Path) -> bool {
    names.iter().any(|name| Path::new(name) == word)
}

/// Whether a word could be the name of a guest.
pub fn is_plain_word(word: &Path) -> bool {
    matches!(word.components().collect::<Vec<_>>()[..], [Component::Normal(_)])
}

/// A policy names a replica directory by joining the parts of a VM's path with plus signs.
fn unflattened(path: &Path) -> PathBuf {
    path.to_string_lossy().replace('+', "/").into()
}

impl Candidate {
    fn is_other_guest_than(&self, word: &Path) -> bool {
        !self.names.is_empty() && !is_among(&self.names, word)
    }

    /// The guest may have moved since the last copy, or may then have been part of a directory that counted as one VM.
    fn has_copies_of(&self, guest: &Description) -> bool {
        let is_within = if self.names.is_empty() { guest.source.starts_with(&self.source) } else { guest.source == self.source };
        is_within || guest.names == self.names
    }

    /// The guests on the volume are more recent than its copies.
    fn present_names<'a>(&'a self, guests: &'a [Description]) -> &'a [String] {
        guests.iter().find(|guest| guest.source == self.source).map_or(&self.names, |guest| &guest.names)
    }
}

impl VmSelector<'_> {
    /// Fails if the word can mean different VMs.
    pub fn select(&self, word: &Path) -> Result<Selected> {
        self.resolve(word).map_err(|rivals| self.refusal(word, &rivals, &[]))
    }

    /// Fails if the word is the name of one of the `guests` that the volume has now, but has selected another VM. That happens while a
    /// guest has no copy under its present name.
    pub fn require_agreement(&self, word: &Path, selected: &Selected, guests: &[Description]) -> Result<()> {
        let owners: Vec<&Description> = guests.iter().filter(|guest| is_among(&guest.names, word)).collect();
        let is_selected = |guest: &&Description| selected.indexes.iter().any(|index| self.candidates[*index].has_copies_of(guest));
        if selected.indexes.is_empty() || owners.iter().all(is_selected) {
            return Ok(());
        }
        let mut rivals = BTreeSet::from_iter(selected.indexes.iter().copied());
        rivals.extend(self.matching(|vm| owners.iter().any(|guest| guest.source == vm.source)));
        Err(self.refusal(word, &Vec::from_iter(rivals), guests))
    }

    /// Says which guest a path leads to, if the path looks like the name of another one.
    pub fn point_out_guest(&self, word: &Path, selected: &Candidate, guests: &[Description]) {
        let Some(last) = word.file_name().map(Path::new) else { return };
        let names = selected.present_names(guests);
        let mut all_names = self.candidates.iter().map(|vm| &vm.names).chain(guests.iter().map(|guest| &guest.names));
        let looks_like_name = is_plain_word(word) || all_names.any(|names| is_among(names, last));
        let is_its_path = selected.source.ends_with(last) || is_among(&selected.names, last);
        if let Some(name) = names.first().filter(|_| looks_like_name && is_its_path && !is_among(names, last)) {
            progress::notice(format!("{} stands for the guest {name}", word.display()));
        }
    }

    fn matching(&self, matches: impl Fn(&Candidate) -> bool) -> Vec<usize> {
        (0..self.candidates.len()).filter(|index| matches(&self.candidates[*index])).collect()
    }

    fn read_as_path(&self, word: &Path) -> Selected {
        let anchored = word.strip_prefix(".").ok().filter(|path| path.file_name().is_some());
        let read = |reading, matches: &dyn Fn(&Candidate) -> bool| Selected { reading, indexes: self.matching(matches) };
        match (self.reach, anchored) {
            (Reach::Single, Some(path)) => read(Reading::Path, &|vm| vm.source == path),
            (Reach::Single, None) => read(Reading::Name, &|vm| {
                vm.source.ends_with(word) || vm.directory.as_ref().is_some_and(|own| unflattened(own).ends_with(unflattened(word)))
            }),
            (Reach::Tree { base }, _) => {
                let directory = Some(base.join(word));
                let by_directory = read(Reading::Directory, &|vm| vm.directory == directory);
                let is_root_vm = |vm: &Candidate| word == Path::new(ROOT_VM) && vm.source.is_empty();
                let by_path = read(Reading::Path, &|vm| is_root_vm(vm) || vm.source.starts_with(anchored.unwrap_or(word)));
                let whole = [by_directory, by_path].into_iter().find(|selected| !selected.indexes.is_empty());
                whole.unwrap_or_else(|| read(Reading::Name, &|vm| vm.source.ends_with(word)))
            }
        }
    }

    /// The error lists the candidates that the word can mean.
    fn resolve(&self, word: &Path) -> Result<Selected, Vec<usize>> {
        let vm = |index: &usize| &self.candidates[*index];
        let by_path = self.read_as_path(word);
        let by_name = self.matching(|vm| is_among(&vm.names, word));
        let all = Vec::from_iter(BTreeSet::from_iter(by_path.indexes.iter().chain(&by_name).copied()));
        // A VM that has only a matching path must not displace the one that has the name.
        let claimants = if by_name.is_empty() { &all } else { &by_name };
        let has_current_claimant = claimants.iter().any(|index| !vm(index).is_discontinued);
        let is_whole_path = by_path.reading != Reading::Name;
        let stays = |index: &usize| {
            let has_yielded = has_current_claimant && vm(index).is_discontinued;
            let is_specified = is_whole_path && by_path.indexes.contains(index);
            is_specified || !has_yielded
        };
        let rivals: Vec<usize> = all.iter().copied().filter(stays).collect();
        let is_other_guest = |index: &usize| !by_name.is_empty() && vm(index).is_other_guest_than(word);
        let covered = if is_whole_path { &by_path.indexes[..] } else { &rivals[..rivals.len().min(1)] };
        let sources: BTreeSet<&PathBuf> = covered.iter().map(|index| &vm(index).source).collect();
        let is_covered = |index: &usize| sources.contains(&vm(index).source);
        let are_too_many = matches!(self.reach, Reach::Single) && rivals.len() > 1;
        if are_too_many || rivals.iter().any(is_other_guest) || !rivals.iter().all(is_covered) {
            return Err(rivals);
        }
        if is_whole_path {
            return Ok(by_path);
        }
        Ok(Selected {
            reading: Reading::Name,
            indexes: all.into_iter().filter(is_covered).filter(|index| !is_other_guest(index)).collect(),
        })
    }

    /// An argument that selects this candidate and no other VM.
    fn spelling(&self, vm: &Candidate) -> PathBuf {
        let anchored = Path::new(".").join(&vm.source);
        let is_same = |index: &usize| self.candidates[*index].source == vm.source && self.candidates[*index].names == vm.names;
        let works = |path: &&PathBuf| self.resolve(path).is_ok_and(|found| !found.indexes.is_empty() && found.indexes.iter().all(is_same));
        // A plain word could become the name of a guest.
        let mut paths = [&vm.source, &anchored].into_iter().filter(|path| vm.volume.is_none() && !is_plain_word(path));
        let path = paths.find(|path| path.file_name().is_some() && works(path));
        path.or(vm.directory.as_ref()).unwrap_or(&anchored).clone()
    }

    fn refusal(&self, word: &Path, rivals: &[usize], guests: &[Description]) -> Error {
        let rivals: Vec<&Candidate> = rivals.iter().map(|index| &self.candidates[*index]).collect();
        let offer = |vm: &&Candidate| {
            let names = vm.present_names(guests);
            let subject = names.first().map_or_else(|| "no definition".to_owned(), |name| format!("guest {name}"));
            let volume = vm.volume.as_ref().map_or_default(|volume| format!(" on {volume}"));
            let reason = match (is_among(names, word), is_among(&vm.names, word)) {
                (true, _) => "by its name",
                (false, true) => "by its former name",
                (false, false) => "by its path",
            };
            format!("{} ({})", paste::path(&self.spelling(vm)), escaped(format!("{subject}{volume}, {reason}")))
        };
        let offers = Vec::from_iter(rivals.iter().map(offer).collect::<BTreeSet<_>>()).join(" or ");
        let lacks_copy = |guest: &&Description| is_among(&guest.names, word) && rivals.iter().all(|vm| vm.source != guest.source);
        let remark = |guest: &Description| format!("the one with that name, {}, has no copy here; ", escaped(&guest.source));
        let remarks = String::from_iter(guests.iter().filter(lacks_copy).map(remark).collect::<BTreeSet<_>>());
        anyhow!("several VMs are called {}; {remarks}specify {offers}", escaped(word))
    }
}

/// For the commands that take a VM by its path in the file system. Fails if that is a plain word, and the name of another guest.
pub fn require_unambiguous_path(given: &Path) -> Result<()> {
    // The command itself reports a path that leads nowhere, and a catalog that cannot be read.
    let Ok((store, path)) = JobStore::holding(given) else { return Ok(()) };
    let Ok(guests) = Catalog::stored(&store) else { return Ok(()) };
    let candidate = |guest: Description| Candidate { source: store.root.join(guest.source), names: guest.names, ..Candidate::default() };
    require_unambiguous_among(given, &path, guests.into_iter().map(candidate).collect())
}

/// Like [`require_unambiguous_path`]. `path` is the canonical form of `given`, and the sources of the candidates are canonical too.
pub fn require_unambiguous_among(given: &Path, path: &Path, mut candidates: Vec<Candidate>) -> Result<()> {
    let position = |candidates: &[Candidate]| candidates.iter().position(|vm| vm.source == path);
    if position(&candidates).is_none() && path.is_dir() {
        candidates.push(Candidate { source: path.to_owned(), ..Candidate::default() });
    }
    let Some(own) = position(&candidates) else { return Ok(()) };
    let is_in_working_directory = is_plain_word(given) && mounts::absolute(given).is_ok_and(|absolute| absolute == path);
    let base = path.parent().filter(|_| is_in_working_directory).unwrap_or(Path::new(""));
    for vm in &mut candidates {
        vm.source = vm.source.strip_prefix(base).unwrap_or(&vm.source).to_owned();
    }
    let selector = VmSelector { candidates: &candidates, reach: Reach::Tree { base } };
    if is_in_working_directory {
        selector.select(given)?;
    }
    selector.point_out_guest(given, &candidates[own], &[]);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree() -> Reach<'static> {
        Reach::Tree { base: Path::new("/copies") }
    }

    /// Each VM is `PATH=NAME,...`. One that begins with a minus sign is discontinued.
    fn candidates(vms: &str) -> Vec<Candidate> {
        let parse = |(index, vm): (usize, &str)| {
            let (source, names) = vm.trim_start_matches('-').split_once('=').unwrap_or((vm, ""));
            Candidate {
                source: source.into(),
                names: names.split_terminator(',').map(String::from).collect(),
                directory: Some(format!("/copies/set{index}").into()),
                volume: None,
                is_discontinued: vm.starts_with('-'),
            }
        };
        vms.split(' ').enumerate().map(parse).collect()
    }

    #[test]
    fn a_word_that_can_mean_two_vms_is_refused_with_spellings_that_work() -> Result<()> {
        for (vms, word) in [
            ("web=web-old web.vm=web", "web"),
            ("images/web=web-old images/new=web", "web"),
            ("a=b b=a", "a"),
            ("web=web-old web/web=web", "web"),
            ("web web.vm=web", "web"),
            ("images/web=web-old -images/new=web", "web"),
            ("images/100=100,web images/101=101,web", "web"),
            ("images/100=100,web images/101=101,100", "100"),
            ("images/web=web-old images/web=web", "web"),
            ("a=db b=set0", "set0"),
        ] {
            for reach in [tree(), Reach::Single] {
                let candidates = candidates(vms);
                let selector = VmSelector { candidates: &candidates, reach };
                let refusal = selector.select(word.as_ref()).err().map_or_default(|error| error.to_string());
                for (index, vm) in candidates.iter().enumerate() {
                    let spelling = selector.spelling(vm);
                    assert!(refusal.contains(&format!(" {} (", spelling.display())), "{vms}, {reach:?}: {refusal}");
                    assert_eq!(selector.select(&spelling)?.indexes, [index], "{vms}, {reach:?}: {spelling:?}");
                }
            }
        }
        Ok(())
    }

    #[test]
    fn a_word_on_which_paths_and_names_agree_is_accepted() -> Result<()> {
        for (vms, word, expected) in [
            ("web=web db=db", "web", &[0][..]),
            ("images/100=100,web images/101=101,db", "web", &[0]),
            ("images/100=100,web images/101=101,db", "images", &[0, 1]),
            ("web=web web/templates", "web", &[0, 1]),
            ("web=web test/web", "web", &[0]),
            ("web=web -pool/web=web", "web", &[0]),
            ("-images/web=web-old images/new=web", "web", &[1]),
            ("images/web=web-old", "web", &[0]),
            ("images/100=100,web images/100=100,db", "web", &[0]),
            ("images/100=100,web -images/100=100,db", "100", &[0, 1]),
            ("web=web", ".", &[]),
            ("web=web =", ".", &[1]),
        ] {
            let selected = VmSelector { candidates: &candidates(vms), reach: tree() }.select(word.as_ref())?;
            assert_eq!(selected.indexes, expected, "{vms}: {word}");
        }
        Ok(())
    }
}
