//! The files of a VM that is being imported, and the state of its online migration.
//!
//! | file | exists | purpose |
//! |---|---|---|
//! | `.web.vmfs` | from `--start-now` to `--finish` | the [`Record`] |
//! | `web.qcow2` | until the switch | the overlay with the VM's writes; everything else is read from the old LUN |
//! | `web.raw` | always | the copy, which is incomplete or stale while the overlay exists |
//! | `.web.qcow2.switched` | briefly | the renamed overlay, which marks the copy as the active image |
//!
//! Invariant: at any time and after any failure, these names show which file has the newest data. The overlay is renamed only while the VM
//! is paused and both files are identical and durable. No definition on any host can therefore start the VM from stale data.

use super::{
    disk::{Disk, Stamp},
    domain::{Domain, Use},
    hardware::Slot,
    job::Job,
    text::safe_name,
    vm::Vm,
};
use anyhow::{Context, Result, bail, ensure};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use std::{
    fs::File,
    io::{Read, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

const RECORD_EXTENSION: &str = ".vmfs";
const MAX_RECORD_BYTES: u64 = 1 << 20;

/// The paths of the files that an import creates.
pub(super) struct OutputFiles {
    /// The raw image for each disk.
    pub(super) raws: Vec<PathBuf>,
    /// The libvirt domain XML, or `None` for Proxmox VE.
    pub(super) definition: Option<PathBuf>,
    pub(super) record: PathBuf,
}

impl OutputFiles {
    pub(super) fn new(job: &Job<'_>, vm: &Vm<'_>, disks: &[(Slot, Disk)]) -> Result<Self> {
        let name = vm.short_name();
        let vmid = job.args.vmfs.vmid;
        let mut raws = Vec::new();
        for (n, (slot, _)) in disks.iter().enumerate() {
            // Disks on different datastores often have the same file name.
            let is_repeated = disks.iter().filter(|(other, _)| safe_name(other.stem()) == safe_name(slot.stem())).count() > 1;
            raws.push(job.dir.join(match vmid {
                Some(id) => format!("images/{id}/vm-{id}-disk-{n}.raw"),
                None if is_repeated => format!("{}-{}.raw", safe_name(slot.stem()), safe_name(&slot.name)),
                None => format!("{}.raw", safe_name(slot.stem())),
            }));
        }
        ensure!(
            (1..raws.len()).all(|n| !raws[..n].contains(&raws[n])),
            "two disks of {name} would get the same name; import them with --only"
        );
        let definition = vmid.is_none().then(|| job.dir.join(format!("{name}.xml")));
        Ok(Self { raws, definition, record: job.dir.join(format!(".{name}{RECORD_EXTENSION}")) })
    }

    pub(super) fn make_directory(&self) -> Result<()> {
        let dir = self.raws[0].parent().unwrap_or(Path::new("/"));
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))
    }

    /// Fails if a VM with this name, or with these image names, is between `--start-now` and `--finish`.
    pub(super) fn require_no_start(&self, job: &Job<'_>) -> Result<()> {
        ensure!(
            !self.record.exists(),
            "a VM of this name was started from the old LUN and may have newer data; continue with '{}', or see \"Start over\" in vmware.md",
            job.command("--start-now")
        );
        for raw in &self.raws {
            let is_target = overlay_of(raw).exists() || old_overlay_of(raw).exists();
            ensure!(!is_target, "{} may belong to a VM that is being migrated; choose another directory", raw.display());
        }
        Ok(())
    }
}

/// The immutable record of what `--start-now` found and created. It is stored on the volume as one line of JSON, so the field names must
/// not change. Each following line names a host that has created devices.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    /// The name of the libvirt domain.
    pub(super) name: String,
    /// The `--vm` arguments that select this VM.
    pub(super) words: Vec<String>,
    /// The options of the first command.
    pub(super) vmid: Option<u32>,
    pub(super) network: Vec<String>,
    pub(super) only: Vec<String>,
    pub(super) disks: Vec<MigratingDisk>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MigratingDisk {
    /// The [`Disk::path`] of the source.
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
    Raw,
}

fn overlay_of(raw: &Path) -> PathBuf {
    raw.with_extension("qcow2")
}

fn old_overlay_of(raw: &Path) -> PathBuf {
    raw.with_file_name(format!(".{}.switched", overlay_of(raw).file_name().unwrap_or_default().to_string_lossy()))
}

impl MigratingDisk {
    pub(super) fn overlay(&self) -> PathBuf {
        overlay_of(&self.raw)
    }

    pub(super) fn old_overlay(&self) -> PathBuf {
        old_overlay_of(&self.raw)
    }

    /// The XML file that describes the destination of `virsh blockcopy`.
    pub(super) fn target(&self) -> PathBuf {
        self.raw.with_extension("copy.xml")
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
            (false, is_switched) if is_switched || vmid.is_some() => Ok(Stage::Raw),
            _ => bail!(
                "{} was removed or replaced, and the copy of that disk may be incomplete; see \"Start over\" in vmware.md",
                self.overlay().display()
            ),
        }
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
    /// Finds and locks the migration of the job's VM. This does not read the old LUN, which may be gone.
    pub(super) fn find(job: &Job<'_>) -> Result<Option<Self>> {
        let mut found = Vec::new();
        for entry in job.dir.read_dir().with_context(|| format!("cannot list {}", job.dir.display()))? {
            let (path, name) = entry.map(|entry| (entry.path(), entry.file_name().to_string_lossy().into_owned()))?;
            if name.starts_with('.') && name.ends_with(RECORD_EXTENSION) && path.is_file() {
                found.extend(Self::read(path).ok().filter(|one| one.record.words.iter().any(|word| word == job.vm)));
            }
        }
        ensure!(
            found.len() < 2,
            "several VMs in {} are named {}; pass the datastore path of the .vmx file to --vm",
            job.dir.display(),
            job.vm
        );
        let Some(Self { path, file, .. }) = found.pop() else { return Ok(None) };
        let is_locked = flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok() && file.metadata()?.nlink() > 0;
        ensure!(is_locked, "another 'luna import' of {} is running, on this host or another one", job.vm);
        let me = Self { file, ..Self::read(path)? };
        // Other users may be able to write the record, and the files that it names will be renamed and removed.
        let is_inside = |raw: &Path| raw.starts_with(&job.dir) && !raw.components().any(|part| part.as_os_str() == "..");
        ensure!(me.record.disks.iter().all(|disk| is_inside(&disk.raw)), "{} was created for another directory", me.path.display());
        Ok(Some(me))
    }

    fn read(path: PathBuf) -> Result<Self> {
        let file = File::options().read(true).append(true).open(&path)?;
        let mut text = String::new();
        (&file).take(MAX_RECORD_BYTES).read_to_string(&mut text)?;
        let record = serde_json::from_str(text.lines().next().unwrap_or_default())?;
        Ok(Self { record, path, hosts: text.lines().skip(1).map(super::text::printable).collect(), file })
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

/// Replaces a small file atomically.
pub(super) fn write_text(path: &Path, text: &str) -> Result<()> {
    super::super::part::remove_old(path)?;
    let part = super::super::part::create(path)?;
    (&part.file).write_all(text.as_bytes()).with_context(|| format!("cannot write {}", path.display()))?;
    super::super::part::publish(&part, path, true).map(drop).with_context(|| format!("cannot write {}", path.display()))
}
