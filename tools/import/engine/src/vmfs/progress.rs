//! The files of a VM that is being imported, and the state of its online migration.
//!
//! | file | exists | purpose |
//! |---|---|---|
//! | `.web.vmfs` | from `--start-now` to `--finish` | the [`Record`] |
//! | `web.qcow2` | until the switch | the overlay with the VM's writes; everything else is read from the old LUN |
//! | `web.raw` | always | the copy, which is incomplete or stale while the overlay exists |
//! | `.web.qcow2.switched` | briefly | the renamed overlay, from which no VM can start |
//! | `.web.qcow2.confirmed` | briefly | notes that the VM has left the renamed overlay, so that the copy is the active image |
//! | `.web.finished` | briefly | the renamed record, while `--finish` removes the other files |
//!
//! Invariant: the overlay is renamed only while the VM is paused and both files are identical and durable. A VM that is resumed by hand can
//! still write to it, so the copy is the active image only once the switch is confirmed (`recover`).

use super::{
    disk::Stamp,
    domain::{Domain, Use},
    job::Job,
    old_lun::OldDatastore,
    origin,
    text::printable,
    vm::{Inventory, Vm},
};
use anyhow::{Context, Result, bail, ensure};
use luna_client::paste;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use std::{
    fs::File,
    io::{ErrorKind, Read, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

pub(super) const RECORD_EXTENSION: &str = "vmfs";
pub(super) const FINISHED_EXTENSION: &str = "finished";
const MAX_RECORD_BYTES: u64 = 1 << 20;

pub(super) fn record_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!(".{name}.{RECORD_EXTENSION}"))
}

pub(super) fn files_in(dir: &Path) -> Result<Vec<PathBuf>> {
    let paths = dir.read_dir().and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    paths.with_context(|| format!("cannot list {}", dir.display()))
}

/// The immutable record of what `--start-now` found and created. It is stored on the volume as one line of JSON, so the field names must
/// not change. Each following line names a host that has created devices.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    /// The name of the libvirt domain.
    pub(super) name: String,
    /// The `--vm` arguments that select this VM.
    pub(super) words: Vec<String>,
    /// The [`Vm::source`]. Earlier releases did not record it.
    #[serde(default)]
    pub(super) source: Option<String>,
    /// The options of the first command.
    pub(super) vmid: Option<u32>,
    pub(super) network: Vec<String>,
    pub(super) only: Vec<String>,
    pub(super) disks: Vec<MigratingDisk>,
}

impl Record {
    /// Reads a record and its hosts.
    fn read(file: &File) -> Result<(Self, Vec<String>)> {
        let mut text = String::new();
        file.take(MAX_RECORD_BYTES).read_to_string(&mut text)?;
        let record = serde_json::from_str(text.lines().next().unwrap_or_default())?;
        Ok((record, text.lines().skip(1).map(printable).collect()))
    }

    /// The readable records in `dir` that have this extension, with their paths.
    pub(super) fn all_in(dir: &Path, extension: &str) -> Result<Vec<(PathBuf, Self)>> {
        let is_hidden = |path: &Path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        let is_record = |path: &PathBuf| is_hidden(path) && path.extension().is_some_and(|found| found == extension) && path.is_file();
        let read = |path: PathBuf| {
            let (record, _) = Self::read(&File::open(&path).ok()?).ok()?;
            Some((path, record))
        };
        Ok(files_in(dir)?.into_iter().filter(is_record).filter_map(read).collect())
    }

    fn is_named(&self, word: &str) -> bool {
        self.words.iter().any(|known| known == word)
    }

    fn reads_from(&self, stores: &[OldDatastore<'_>]) -> bool {
        stores.iter().any(|store| self.disks.iter().any(|disk| disk.path.starts_with(&format!("/vmfs/volumes/{}/", store.uuid()))))
    }

    fn is_of(&self, vm: &Vm<'_>, stores: &[OldDatastore<'_>]) -> bool {
        match &self.source {
            Some(source) => *source == vm.source(),
            None => {
                let is_label_unique = stores.iter().filter(|store| store.label() == vm.store.label()).count() == 1;
                self.is_named(&vm.datastore_path())
                    && self.reads_from(if is_label_unique { stores } else { std::slice::from_ref(vm.store) })
            }
        }
    }

    /// The `--vm` argument that is least likely to select another VM.
    fn selector(&self) -> String {
        paste::word(self.words.last().unwrap_or(&self.name))
    }

    /// The images and the auxiliary files of the migration that exist, without any that another import has put in their place.
    pub(super) fn disk_files(&self) -> Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for disk in &self.disks {
            let expected = self.source.as_ref().map(|vmx| origin::describe(&disk.path, vmx));
            for image in [disk.overlay(), disk.old_overlay(), disk.raw.clone()] {
                if origin::read(&image)?.is_none_or(|found| Some(found) == expected) {
                    files.push(image);
                }
            }
            files.extend([disk.confirmation(), disk.target()]);
        }
        Ok(files.into_iter().filter(|file| file.exists()).collect())
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MigratingDisk {
    /// The [`Disk::path`](super::disk::Disk::path) of the source.
    pub(super) path: String,
    pub(super) stamp: Stamp,
    pub(super) bytes: u64,
    /// The name of the read-only device in /dev/mapper.
    pub(super) device: String,
    pub(super) raw: PathBuf,
}

/// Which file has the newest data of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Overlay,
    /// The overlay was renamed, but the VM may have written to either file since.
    Unconfirmed,
    Raw,
}

pub(super) fn overlay_of(raw: &Path) -> PathBuf {
    raw.with_extension("qcow2")
}

pub(super) fn old_overlay_of(raw: &Path) -> PathBuf {
    raw.with_file_name(format!(".{}.switched", overlay_of(raw).file_name().unwrap_or_default().to_string_lossy()))
}

/// The XML file that describes the destination of `virsh blockcopy`.
pub(super) fn target_of(raw: &Path) -> PathBuf {
    raw.with_extension("copy.xml")
}

impl MigratingDisk {
    pub(super) fn overlay(&self) -> PathBuf {
        overlay_of(&self.raw)
    }

    pub(super) fn old_overlay(&self) -> PathBuf {
        old_overlay_of(&self.raw)
    }

    pub(super) fn confirmation(&self) -> PathBuf {
        self.old_overlay().with_extension("confirmed")
    }

    pub(super) fn target(&self) -> PathBuf {
        target_of(&self.raw)
    }

    pub(super) fn device_path(&self) -> PathBuf {
        Path::new("/dev/mapper").join(&self.device)
    }

    pub(super) fn use_in(&self, domain: &Domain) -> Use {
        domain.use_of(&self.overlay(), &self.raw)
    }

    /// Derives the stage from the file names. With a `vmid`, a missing overlay is normal: Proxmox VE switches by itself and then removes
    /// it.
    pub(super) fn stage(&self, vmid: Option<u32>) -> Result<Stage> {
        let exists = |path: PathBuf| path.try_exists().with_context(|| format!("cannot read {}", path.display()));
        match (exists(self.overlay())?, exists(self.old_overlay())?) {
            (true, false) => Ok(Stage::Overlay),
            (false, _) if vmid.is_some() => Ok(Stage::Raw),
            (false, true) => Ok(if exists(self.confirmation())? { Stage::Raw } else { Stage::Unconfirmed }),
            _ => bail!(
                "{} was removed or replaced, so Luna cannot tell whether {} is complete and up to date; rescue the VM's data before you \
                 follow \"Start over\" in vmware.md",
                self.overlay().display(),
                self.raw.display()
            ),
        }
    }

    /// Renames the overlay, so that no VM can start from it.
    pub(super) fn retire_overlay(&self) -> Result<()> {
        // An earlier release did not know the note, and may have left one behind.
        remove(&self.confirmation())?;
        rename(&self.overlay(), &self.old_overlay())
    }

    /// Makes the renamed overlay the active image again.
    pub(super) fn restore_overlay(&self) -> Result<()> {
        remove(&self.confirmation())?;
        rename(&self.old_overlay(), &self.overlay())
    }

    pub(super) fn sync_copy(&self) -> Result<()> {
        File::open(&self.raw).and_then(|file| file.sync_all()).with_context(|| format!("cannot write {}", self.raw.display()))
    }

    /// Records that the copy has all data of the renamed overlay, and that no VM writes to the overlay any more.
    pub(super) fn confirm_switch(&self) -> Result<()> {
        self.sync_copy()?;
        let note = self.confirmation();
        File::create_new(&note).and_then(|file| file.sync_all()).with_context(|| format!("cannot create {}", note.display()))?;
        sync_parent(&note)
    }
}

/// An online migration in progress. Its record file stays locked, which excludes other commands.
pub(super) struct Migration {
    pub(super) record: Record,
    pub(super) path: PathBuf,
    pub(super) hosts: Vec<String>,
    file: File,
}

impl Migration {
    /// Finds and locks the migration of the job's VM, by a record with this extension. Without `stores`, only the name decides, because the
    /// old LUN may be gone.
    pub(super) fn find(job: &Job<'_>, stores: &[OldDatastore<'_>], extension: &str) -> Result<Option<Self>> {
        let mut records = Record::all_in(&job.dir, extension)?;
        match Inventory::on(stores).ok().filter(|inventory| inventory.has(&job.options.vm)) {
            Some(inventory) => {
                let vm = inventory.choose(&job.options.vm)?;
                let is_namesake =
                    |record: &Record| record.is_named(&job.options.vm) && record.reads_from(stores) && !record.is_of(&vm, stores);
                if !records.iter().any(|(_, record)| record.is_of(&vm, stores))
                    && let Some((_, other)) = records.iter().find(|(_, record)| is_namesake(record))
                {
                    bail!(
                        "{} meant another .vmx file when its migration began; pass --vm {} to continue that migration, or --vm {} for the VM \
                         that has the name now",
                        job.options.vm,
                        other.selector(),
                        paste::word(&vm.source())
                    );
                }
                records.retain(|(_, record)| record.is_of(&vm, stores));
            }
            None => records.retain(|(_, record)| record.is_named(&job.options.vm)),
        }
        if records.len() > 1 {
            let selectors: Vec<_> = records.iter().map(|(_, record)| record.selector()).collect();
            bail!("several VMs in {} are named {}; pass one of these to --vm: {}", job.dir.display(), job.options.vm, selectors.join(", "));
        }
        records.pop().map(|(path, _)| Self::lock(job, path)).transpose()
    }

    /// Whether the name alone selects exactly one migration.
    pub(super) fn is_clear_by_name(job: &Job<'_>) -> Result<bool> {
        Ok(Record::all_in(&job.dir, RECORD_EXTENSION)?.iter().filter(|(_, record)| record.is_named(&job.options.vm)).count() == 1)
    }

    fn lock(job: &Job<'_>, path: PathBuf) -> Result<Self> {
        let file = File::options().read(true).append(true).open(&path).with_context(|| format!("cannot open {}", path.display()))?;
        let is_locked = flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok();
        // The other command may have renamed or removed the record before it released the lock.
        let ino = file.metadata()?.ino();
        let is_current = path.metadata().is_ok_and(|meta| meta.ino() == ino);
        ensure!(is_locked && is_current, "another 'luna import' of {} is running, on this host or another one", job.options.vm);
        let (record, hosts) = Record::read(&file).with_context(|| format!("cannot read {}", path.display()))?;
        // Other users may be able to write the record, and the files that it names will be printed, renamed and removed.
        let is_inside = |raw: &Path| raw.starts_with(&job.dir) && !raw.components().any(|part| part.as_os_str() == "..");
        ensure!(
            record.disks.iter().all(|disk| is_inside(&disk.raw)),
            "{} was created for another directory; use the path with which the migration began",
            path.display()
        );
        let is_plain = |name: &str| !name.contains(|c: char| c == '/' || c.is_control());
        let is_sound = |disk: &MigratingDisk| is_plain(&disk.device) && !disk.raw.to_string_lossy().contains(char::is_control);
        ensure!(is_plain(&record.name) && record.disks.iter().all(is_sound), "{} is damaged: it contains invalid names", path.display());
        Ok(Self { record, path, hosts, file })
    }

    /// Records that `host` has created devices for this migration.
    pub(super) fn add_host(&mut self, host: &str) -> Result<()> {
        if !self.hosts.iter().any(|known| known == host) {
            self.file.write_all(format!("{host}\n").as_bytes()).and_then(|()| self.file.sync_all())?;
        }
        Ok(())
    }
}

/// Syncs the directory of `file`, to make a rename or removal durable.
pub(super) fn sync_parent(file: &Path) -> Result<()> {
    let dir = file.parent().unwrap_or(file);
    File::open(dir).and_then(|dir| dir.sync_all()).with_context(|| format!("cannot write {}", dir.display()))
}

/// Renames a file durably.
pub(super) fn rename(from: &Path, to: &Path) -> Result<()> {
    std::fs::rename(from, to).with_context(|| format!("cannot rename {}", from.display()))?;
    sync_parent(to)
}

/// Removes a file durably, if it exists.
pub(super) fn remove(path: &Path) -> Result<()> {
    match std::fs::remove_file(path) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {}", path.display())).and_then(|()| sync_parent(path)),
    }
}

/// Replaces a small file atomically.
pub(super) fn write_text(path: &Path, text: &str) -> Result<()> {
    super::super::part::remove_old(path)?;
    let part = super::super::part::create(path)?;
    (&part.file).write_all(text.as_bytes()).with_context(|| format!("cannot write {}", path.display()))?;
    super::super::part::publish(&part, path, true, &[]).map(drop).with_context(|| format!("cannot write {}", path.display()))
}
