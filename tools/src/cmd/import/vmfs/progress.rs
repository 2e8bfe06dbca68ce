//! The files of a machine that is imported, and how far its move has come.
//!
//! | file | exists | job |
//! |---|---|---|
//! | `.web.vmfs` | from `--start-now` to `--finish` | the [`Record`] |
//! | `web.qcow2` | until the switch | the overlay: what the machine has written. All else is read from the old LUN |
//! | `web.raw` | always | the copy. While the overlay exists, it is incomplete or old |
//! | `.web.qcow2.switched` | for a moment | the overlay after the switch. It says that the copy is the disk now |
//!
//! Invariant: at any time, and after any failure, these names tell which file has the newest data. The overlay loses its name only while the
//! machine is paused, and both files are equal and durable. So no definition on any host can start the machine from old data.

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

/// The new files.
pub(super) struct OutputFiles {
    /// One for each disk.
    pub(super) raws: Vec<PathBuf>,
    /// For libvirt.
    pub(super) definition: Option<PathBuf>,
    pub(super) record: PathBuf,
}

impl OutputFiles {
    pub(super) fn new(job: &Job<'_>, vm: &Vm<'_>, disks: &[(Slot, Disk)]) -> Result<Self> {
        let name = vm.short_name();
        let vmid = job.args.vmfs.vmid;
        let mut raws = Vec::new();
        for (n, (slot, _)) in disks.iter().enumerate() {
            // disks on several datastores often have one name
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

    /// Fails if a machine of this name, or one with disks of these names, is between `--start-now` and `--finish`.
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

/// What `--start-now` has found and made. It never changes. The hosts that have devices follow it in its file, one on each line.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    /// In libvirt.
    pub(super) name: String,
    /// What `--vm` may say.
    pub(super) words: Vec<String>,
    /// The options of the first command.
    pub(super) vmid: Option<u32>,
    pub(super) network: Vec<String>,
    pub(super) only: Vec<String>,
    pub(super) disks: Vec<MigratingDisk>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MigratingDisk {
    /// Its [`Disk::path`].
    pub(super) path: String,
    pub(super) stamp: Stamp,
    pub(super) bytes: u64,
    /// In /dev/mapper.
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

    /// The target of `virsh blockcopy`.
    pub(super) fn target(&self) -> PathBuf {
        self.raw.with_extension("copy.xml")
    }

    pub(super) fn device_path(&self) -> PathBuf {
        Path::new("/dev/mapper").join(&self.device)
    }

    pub(super) fn use_in(&self, domain: &Domain) -> Use {
        domain.use_of(&self.overlay(), &self.raw)
    }

    /// `vmid`: Proxmox VE switches by itself, and then removes the overlay.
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

/// A record with its file, which no other command can lock meanwhile.
pub(super) struct Migration {
    pub(super) record: Record,
    pub(super) path: PathBuf,
    pub(super) hosts: Vec<String>,
    file: File,
}

impl Migration {
    /// The move of the machine that the job names. It is found without the old LUN, which may be gone.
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
        // others may write the directory, and these files get renamed and removed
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

    /// Notes that this host has devices.
    pub(super) fn add_host(&mut self, host: &str) -> Result<()> {
        if !self.hosts.iter().any(|known| known == host) {
            self.file.write_all(format!("{host}\n").as_bytes()).and_then(|()| self.file.sync_all())?;
        }
        Ok(())
    }
}

/// Makes the changes of the names in the directory of `file` durable.
pub(super) fn sync_parent(file: &Path) -> Result<()> {
    let dir = file.parent().unwrap_or(file);
    File::open(dir).and_then(|dir| dir.sync_all()).with_context(|| format!("cannot write {}", dir.display()))
}

/// Replaces a small file as a whole.
pub(super) fn write_text(path: &Path, text: &str) -> Result<()> {
    super::super::part::remove_old(path)?;
    let part = super::super::part::create(path)?;
    (&part.file).write_all(text.as_bytes()).with_context(|| format!("cannot write {}", path.display()))?;
    super::super::part::publish(&part, path, true).map(drop).with_context(|| format!("cannot write {}", path.display()))
}
