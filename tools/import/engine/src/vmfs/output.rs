//! Chooses the names of the files that an import creates, and decides what may happen to files that already have those names.
//!
//! VMware does not rename files along with their VM, and neither VM names nor disk names are unique. A name therefore says nothing about
//! the owner of a file. The evidence is an image's source (`origin`), the migration records, and the libvirt definitions.
//!
//! Invariants:
//! - A file of another VM or another disk is never replaced, even with `--force`. The import uses another name, or fails.
//! - Replacing or removing a file is suggested only if the file is known to come from the same disk of the same VM.

use super::{
    super::{part, target::require_free_name},
    disk::Disk,
    domain::Domain,
    hardware::{self, Slot},
    job::Job,
    libvirt, origin, overlay,
    progress::{self, Record, old_overlay_of, overlay_of, target_of},
    text::{MAX_NAME_CHARS, safe_name},
    virsh,
    vm::Vm,
};
use anyhow::{Context, Result, bail, ensure};
use luna_client::progress::warn;
use rustix::{fs::SeekFrom, io::Errno};
use siphasher::sip::SipHasher13;
use std::{
    collections::BTreeMap,
    fs::File,
    hash::Hasher,
    path::{Path, PathBuf},
};

/// Leaves room for the extensions, and for the affixes of temporary files.
const MAX_STEM_BYTES: usize = 210;
/// A larger XML file is not a domain definition.
const MAX_DEFINITION_BYTES: u64 = 10 << 20;

/// Whose file has a name that the import could use.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Owner {
    Nobody,
    /// An earlier import of the same VM and, for an image, of the same disk.
    Same,
    /// The file exists, and nothing shows where it came from.
    Unknown,
    /// The text completes "belongs to".
    Other(String),
}

/// The raw image for one disk.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Image {
    pub(super) raw: PathBuf,
    /// The value of its source attribute.
    pub(super) source: String,
    owner: Owner,
}

/// The files that an import creates.
#[derive(Debug)]
pub(super) struct OutputFiles {
    /// The name of the VM on the new hypervisor.
    pub(super) name: String,
    pub(super) images: Vec<Image>,
    /// The libvirt domain XML, or `None` for Proxmox VE.
    pub(super) definition: Option<PathBuf>,
    definition_owner: Owner,
    pub(super) record: PathBuf,
    /// Why names other than the usual ones were chosen.
    notes: Vec<String>,
}

/// What the destination directory already holds, from the point of view of one VM.
struct Survey<'a> {
    job: &'a Job<'a>,
    vm: &'a Vm<'a>,
    /// The files that other VMs refer to, whether or not they exist, and a description of each VM.
    claims: BTreeMap<PathBuf, String>,
}

fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

fn read_definition(path: &Path) -> Option<Domain> {
    path.metadata().ok().filter(|meta| meta.is_file() && meta.len() <= MAX_DEFINITION_BYTES)?;
    Domain::parse(&std::fs::read_to_string(path).ok()?).ok()
}

/// A suffix that is the same on all hosts and in all releases, so that a repeated import finds its files.
fn suffix(source: &str) -> String {
    let mut hasher = SipHasher13::new();
    hasher.write(source.as_bytes());
    format!("-{:08x}", hasher.finish() >> 32)
}

/// The usual name of a VM, and the name that it gets if the usual one is taken.
fn names_for(vm: &Vm<'_>) -> [String; 2] {
    let usual = vm.short_name();
    let suffix = suffix(&vm.source());
    let unique = usual.chars().take(MAX_NAME_CHARS - suffix.len()).collect::<String>() + &suffix;
    [usual, unique]
}

impl<'a> Survey<'a> {
    fn new(job: &'a Job<'a>, vm: &'a Vm<'a>) -> Result<Self> {
        let mut survey = Self { job, vm, claims: BTreeMap::new() };
        for path in progress::files_in(&job.dir)? {
            if path.extension().is_some_and(|extension| extension == "xml")
                && let Some(domain) = read_definition(&path)
                && let Owner::Other(other) = survey.owner_of_domain(&domain)
            {
                survey.claims.extend(domain.sources().map(|source| (libvirt::real_path(&job.dir, source), other.clone())));
            }
        }
        for (path, record) in Record::all_in(&job.dir, progress::RECORD_EXTENSION)? {
            ensure!(record.source != Some(vm.source()), "another 'luna import' has just begun to migrate {}; try again", vm.name);
            let files = record.disks.iter().flat_map(|disk| [disk.raw.clone(), disk.target()]).chain([path]);
            survey.claims.extend(files.map(|file| (file, format!("the VM {}, which is being migrated", record.name))));
        }
        Ok(survey)
    }

    fn owner_of_domain(&self, domain: &Domain) -> Owner {
        let images = domain.sources().map(|source| libvirt::real_path(&self.job.dir, source));
        let images = images.filter(|image| image.starts_with(&self.job.dir));
        let sources: Vec<_> = images.filter_map(|image| origin::read(&image).ok().flatten()).collect();
        // A copy of an image keeps its source, so a domain with another name is another VM.
        let has_own_name = names_for(self.vm).contains(&domain.0.name);
        if has_own_name && sources.iter().any(|source| origin::is_of_vm(source, &self.vm.source())) {
            return Owner::Same;
        }
        // The images of earlier releases have no source, but their definitions have the title and the UUID from VMware.
        let uuid = hardware::uuid(&self.vm.settings);
        let has_other_uuid = domain.0.given_uuid().zip(uuid.as_deref()).is_some_and(|(theirs, ours)| theirs != ours);
        let has_other_title = domain.0.traits().title.as_ref().is_some_and(|title| title.trim() != self.vm.name.trim());
        let is_other = !sources.is_empty() || has_other_uuid || has_other_title || !has_own_name;
        if is_other { Owner::Other(format!("another VM, {}", domain.0.name)) } else { Owner::Unknown }
    }

    /// The owner of a VM name, which the migration record, the definition file and the libvirt domain share.
    fn owner_of_name(&self, name: &str) -> Result<Owner> {
        let dir = &self.job.dir;
        let record = progress::record_path(dir, name);
        let definition = libvirt::definition_path(dir, name);
        if let Some(other) = self.claims.get(&record).or(self.claims.get(&definition)) {
            return Ok(Owner::Other(other.clone()));
        }
        ensure!(
            !exists(&record),
            "cannot read the migration record {}; keep that VM's files, and choose another directory",
            record.display()
        );
        if self.job.options.vmid.is_some() {
            return Ok(Owner::Nobody);
        }
        // If the UUIDs are equal, as they are for copied VMs, 'virsh define' would replace that domain without a word.
        if let Ok(domain) = virsh::saved(name)
            && (matches!(self.owner_of_domain(&domain), Owner::Other(_)) || !domain.sources().any(|source| source.starts_with(dir)))
        {
            return Ok(Owner::Other("a domain that libvirt already has".into()));
        }
        Ok(match read_definition(&definition) {
            Some(domain) => self.owner_of_domain(&domain),
            None if exists(&definition) => Owner::Unknown,
            None => Owner::Nobody,
        })
    }

    /// The owner of the name of a raw image, which its overlay shares.
    fn owner_of_image(&self, raw: &Path, source: &str) -> Result<Owner> {
        let mut owner = Owner::Nobody;
        for file in [raw.to_owned(), overlay_of(raw), old_overlay_of(raw)] {
            match (origin::read(&file)?, self.claims.get(&file)) {
                (Some(found), _) if found != source => return Ok(Owner::Other(format!("the import of {found}"))),
                (_, Some(other)) => return Ok(Owner::Other(other.clone())),
                (Some(_), None) if owner == Owner::Nobody => owner = Owner::Same,
                (None, None) if exists(&file) => owner = Owner::Unknown,
                _ => {}
            }
        }
        let target = target_of(raw);
        if exists(&target) && !std::fs::read_to_string(&target).is_ok_and(|text| text == libvirt::copy_target(raw)) {
            return Ok(Owner::Other(format!("the file {}", target.display())));
        }
        Ok(owner)
    }
}

/// Picks the candidate that an earlier import of the same source has used, or else the first one that nobody else owns.
fn pick<T>(candidates: &[(T, Owner)]) -> Option<&(T, Owner)> {
    let earlier = candidates.iter().find(|(_, owner)| *owner == Owner::Same);
    earlier.or_else(|| candidates.iter().find(|(_, owner)| !matches!(owner, Owner::Other(_))))
}

impl OutputFiles {
    pub(super) fn new(job: &Job<'_>, vm: &Vm<'_>, disks: &[(Slot, Disk)]) -> Result<Self> {
        let survey = Survey::new(job, vm)?;
        let [usual, unique] = names_for(vm);
        let candidates = [(&usual, survey.owner_of_name(&usual)?), (&unique, survey.owner_of_name(&unique)?)];
        let (name, owner) = pick(&candidates).with_context(|| {
            format!(
                "the names {usual} and {unique} belong to other VMs, or to imports of this VM in other directories; rename it in VMware"
            )
        })?;
        let mut files = Self {
            name: name.to_string(),
            images: Vec::new(),
            definition: job.options.vmid.is_none().then(|| libvirt::definition_path(&job.dir, name)),
            definition_owner: owner.clone(),
            record: progress::record_path(&job.dir, name),
            notes: Vec::new(),
        };
        if let (_, Owner::Other(other)) = &candidates[0] {
            files.notes.push(format!("the name {usual} belongs to {other}, so this VM is named {name}"));
        }
        for (slot, disk) in disks {
            // Disks in different directories often have the same file name.
            let is_repeated = disks.iter().filter(|(other, _)| safe_name(other.stem()) == safe_name(slot.stem())).count() > 1;
            files.add_image(&survey, slot, origin::describe(&disk.path, &vm.source()), is_repeated)?;
        }
        Ok(files)
    }

    fn add_image(&mut self, survey: &Survey<'_>, slot: &Slot, source: String, is_repeated: bool) -> Result<()> {
        let job = survey.job;
        let plain = safe_name(slot.stem());
        let with_slot = format!("{plain}-{}", safe_name(&slot.name));
        let usual = if is_repeated { with_slot.clone() } else { plain.clone() };
        let stems = match job.options.vmid {
            Some(id) => vec![format!("images/{id}/vm-{id}-disk-{}", self.images.len())],
            // The last two are the names from an earlier import with another selection of disks.
            None => vec![usual.clone(), format!("{}-{usual}", self.name), usual + &suffix(&source), with_slot, plain],
        };
        let mut candidates = Vec::new();
        for stem in stems.iter().filter(|stem| stem.len() <= MAX_STEM_BYTES) {
            let raw = job.dir.join(format!("{stem}.raw"));
            let is_taken = self.images.iter().any(|image| image.raw == raw) || self.definition == Some(target_of(&raw));
            let owner = if is_taken { Owner::Other("another file of this VM".into()) } else { survey.owner_of_image(&raw, &source)? };
            candidates.push((raw, owner));
        }
        let conflict = match candidates.first() {
            Some((raw, Owner::Other(other))) => Some(format!("{} belongs to {other}", raw.display())),
            _ => None,
        };
        let Some((raw, owner)) = pick(&candidates) else { bail!("{}; {}", conflict.unwrap_or_default(), elsewhere(job)) };
        self.notes.extend(conflict.map(|conflict| format!("{conflict}, so {} becomes {}", slot.file_name(), raw.display())));
        self.images.push(Image { raw: raw.clone(), source, owner: owner.clone() });
        Ok(())
    }

    /// Whether both have chosen the same names, and found the same owners for them.
    pub(super) fn has_same_names(&self, other: &Self) -> bool {
        self.name == other.name && self.images == other.images && self.definition_owner == other.definition_owner
    }

    pub(super) fn report_notes(&self) {
        self.notes.iter().for_each(warn);
    }

    pub(super) fn make_directory(&self) -> Result<()> {
        let dir = self.images[0].raw.parent().unwrap_or(Path::new("/"));
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))
    }

    /// Fails unless an offline copy may create or replace all files.
    pub(super) fn require_replaceable(&self, job: &Job<'_>) -> Result<()> {
        for image in &self.images {
            if let Some(overlay) = [overlay_of(&image.raw), old_overlay_of(&image.raw)].iter().find(|overlay| exists(overlay)) {
                bail!("{} exists, and may hold the newest data of a VM; {}", overlay.display(), elsewhere(job));
            }
        }
        let images = self.images.iter().map(|image| (&image.raw, &image.owner));
        let files: Vec<_> = images.chain(self.definition.iter().map(|path| (path, &self.definition_owner))).collect();
        if job.options.force {
            return files.iter().try_for_each(|(path, _)| require_free_name(path, true));
        }
        // --force applies to all files, so it is not suggested if any of them is in doubt.
        if let Some((path, _)) = files.iter().find(|(_, owner)| **owner == Owner::Unknown) {
            bail!(unknown_file(job, path));
        }
        match files.iter().find(|(_, owner)| **owner == Owner::Same) {
            Some((path, _)) if Some(*path) == self.definition.as_ref() => {
                bail!("{} exists, and defines this VM with other disks; to import additional disks, {}", path.display(), elsewhere(job))
            }
            Some((path, _)) => bail!(
                "{} exists; --force replaces it, and discards everything that the VM has written on Luna since its earlier import",
                path.display()
            ),
            None => Ok(()),
        }
    }

    /// Removes the files of a `--start-now` that was killed before it wrote its record. Fails, and removes nothing, if any file exists that
    /// has data or another origin.
    pub(super) fn remove_leftovers(&self, job: &Job<'_>) -> Result<()> {
        let mut leftovers = Vec::new();
        for image in &self.images {
            for file in [image.raw.clone(), overlay_of(&image.raw), old_overlay_of(&image.raw)].into_iter().filter(|file| exists(file)) {
                ensure!(image.owner == Owner::Same, unknown_file(job, &file));
                let is_empty = if file == image.raw { has_only_holes(&file)? } else { overlay::is_empty(&file)? };
                ensure!(
                    is_empty,
                    "{} exists: this VM was imported before, and the file holds everything that it has written on Luna. To import it again, {}",
                    file.display(),
                    elsewhere(job)
                );
                leftovers.push(file);
            }
        }
        if let Some(path) = self.definition.as_ref().filter(|path| exists(path)) {
            let is_leftover =
                read_definition(path).is_some_and(|domain| domain.sources().all(|image| leftovers.iter().any(|file| file == image)));
            ensure!(self.definition_owner == Owner::Same, unknown_file(job, path));
            ensure!(is_leftover, "{} exists, and defines this VM with other disks; {}", path.display(), elsewhere(job));
            // The definition goes first, because only its images show whose it is.
            leftovers.insert(0, path.clone());
        }
        let _locks = leftovers.iter().map(|file| part::require_unused(file)).collect::<Result<Vec<_>>>()?;
        leftovers.iter().try_for_each(|file| progress::remove(file))
    }
}

fn has_only_holes(path: &Path) -> Result<bool> {
    let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(rustix::fs::seek(&file, SeekFrom::Data(0)) == Err(Errno::NXIO))
}

/// The advice that is safe whoever owns a file.
fn elsewhere(job: &Job<'_>) -> &'static str {
    if job.options.vmid.is_some() { "choose another VMID" } else { "choose another directory" }
}

fn unknown_file(job: &Job<'_>, path: &Path) -> String {
    format!("{} exists and has no record of its source, so it may belong to another VM; {}", path.display(), elsewhere(job))
}
