//! A simulated site with libvirt on three hosts, or with Proxmox VE: what happens to its VMs, what its backups hold, and what a plan does to it.
//!
//! Every write gets a new number, so a guest is right exactly if it finds the numbers that it had at the time of its backup.

use crate::*;
use fastrand::Rng;
use luna_inventory::vms::GuestNumber;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const HOSTS: usize = 3;
pub(super) const NAMES: [&str; 5] = ["web", "db", "mail", "dns", "crm"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Image {
    content: u32,
    backing_file: Option<PathBuf>,
}

/// In Proxmox VE, the name of a [`Vm`] is its ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VmKind {
    Domain,
    ProxmoxVm,
    Container,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Vm {
    /// The planner does not learn that of a container.
    pub(super) uuid: u32,
    kind: VmKind,
    pub(super) name: String,
    /// It keeps this path when it is renamed.
    pub(super) source: PathBuf,
    pub(super) disks: Vec<Disk>,
    /// `None` after the loss of its host.
    pub(super) host: Option<usize>,
    pub(super) has_saved_memory: bool,
    /// The state of its TPM that the volume has.
    saved_tpm: u32,
}

/// What a guest finds when it starts. Shared disks have their own history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Boot {
    /// The content of each layer of each disk.
    pub(super) disks: Vec<Vec<Option<u32>>>,
    pub(super) shared_disks: Vec<Vec<Option<u32>>>,
    pub(super) tpm: Option<u32>,
}

#[derive(Clone, Debug)]
pub(super) struct Backup {
    pub(super) vm: Vm,
    pub(super) boot: Boot,
    pub(super) owner: Option<GuestNumber>,
    files: BTreeMap<PathBuf, (Image, Role)>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Site {
    pub(super) platform: Platform,
    counter: u32,
    pub(super) images: BTreeMap<PathBuf, Image>,
    pub(super) vms: Vec<Vm>,
    /// By host and UUID. A host keeps the state of a guest that has left it.
    tpms: BTreeMap<(usize, u32), u32>,
    pub(super) backups: Vec<Backup>,
}

fn presence<T: PartialEq>(present: Option<&T>, wanted: &T) -> Presence {
    present.map_or(Presence::Absent, |present| if present == wanted { Presence::Same } else { Presence::Different })
}

impl Vm {
    fn identity(&self) -> Identity {
        let platform = if self.kind == VmKind::Domain { Platform::Libvirt } else { Platform::Proxmox };
        let has_uuid = self.kind != VmKind::Container;
        Identity { platform, name: self.name.clone(), uuid: has_uuid.then(|| self.uuid.to_string()) }
    }

    pub(super) fn number(&self) -> GuestNumber {
        GuestNumber(self.uuid.into())
    }

    fn tpm_path(&self) -> PathBuf {
        format!("/tpm/{}", self.uuid).into()
    }
}

impl Site {
    pub(super) fn with(platform: Platform) -> Self {
        Self { platform, ..Self::default() }
    }

    /// All nodes of Proxmox VE have the same definitions, so they count as one host.
    pub(super) fn any_host(&self, rng: &mut Rng) -> usize {
        if self.platform == Platform::Proxmox { 0 } else { rng.usize(..HOSTS) }
    }

    fn number(&mut self) -> u32 {
        self.counter += 1;
        self.counter
    }

    fn create_image(&mut self, path: PathBuf, backing_file: Option<PathBuf>) -> Disk {
        let content = self.number();
        let path = if self.images.contains_key(&path) { path.with_extension(content.to_string()) } else { path };
        self.images.insert(path.clone(), Image { content, backing_file });
        Disk { path, is_shareable: false }
    }

    pub(super) fn chain(&self, top: &Path) -> Vec<PathBuf> {
        std::iter::successors(Some(top.to_owned()), |path| self.images.get(path)?.backing_file.clone()).take(100).collect()
    }

    pub(super) fn users(&self, path: &PathBuf) -> impl Iterator<Item = &Vm> {
        self.vms.iter().filter(move |vm| vm.disks.iter().any(|disk| self.chain(&disk.path).contains(path)))
    }

    pub(super) fn boot(&self, vm: &Vm) -> Boot {
        let read = |disk: &Disk| self.chain(&disk.path).iter().map(|path| Some(self.images.get(path)?.content)).collect();
        let disks = |are_shared| vm.disks.iter().filter(|disk| disk.is_shareable == are_shared).map(read).collect();
        let tpm = vm.host.map_or(Some(vm.saved_tpm), |host| self.tpms.get(&(host, vm.uuid)).copied());
        Boot { disks: disks(false), shared_disks: disks(true), tpm }
    }

    pub(super) fn copy(&self, vm: &Vm) -> Backup {
        let with_role = |path: PathBuf| {
            let is_own =
                self.users(&path).count() == 1 || self.users(&path).next() == Some(vm) && vm.disks.iter().any(|disk| disk.path == path);
            Some((path.clone(), (self.images.get(&path)?.clone(), if is_own { Role::Own } else { Role::Borrowed })))
        };
        Backup {
            vm: vm.clone(),
            boot: self.boot(vm),
            owner: Some(vm.number()),
            files: vm.disks.iter().flat_map(|disk| self.chain(&disk.path)).filter_map(with_role).collect(),
        }
    }

    /// A reused name brings the same path and the same names of images, as a reused ID does in Proxmox VE.
    fn create_vm(&mut self, name: &str, host: usize, template: Option<PathBuf>) {
        let uuid = self.number();
        let kind = match (self.platform, Rng::with_seed(uuid.into()).u32(..3)) {
            (Platform::Libvirt, _) => VmKind::Domain,
            (Platform::Proxmox, 0) => VmKind::ProxmoxVm,
            (Platform::Proxmox, _) => VmKind::Container,
        };
        let is_taken = self.vms.iter().any(|vm| vm.source == Path::new(name));
        let source = if is_taken { format!("{name}.{uuid}") } else { name.to_owned() }.into();
        let disks = vec![self.create_image(format!("{name}-os").into(), template), self.create_image(format!("{name}-data").into(), None)];
        self.tpms.insert((host, uuid), uuid);
        self.vms.push(Vm { uuid, kind, name: name.to_owned(), source, disks, host: Some(host), has_saved_memory: false, saved_tpm: uuid });
    }

    pub(super) fn run(&mut self, index: usize, host: usize) {
        let number = self.number();
        let vm = &mut self.vms[index];
        for disk in &vm.disks {
            self.images.entry(disk.path.clone()).and_modify(|image| image.content = number);
        }
        self.tpms.insert((host, vm.uuid), number);
        vm.host = Some(host);
        vm.saved_tpm = number;
        vm.has_saved_memory = false;
    }

    /// One thing that administrators do, or that happens to them.
    pub(super) fn change(&mut self, rng: &mut Rng) {
        let host = self.any_host(rng);
        let free_name = rng.choice(NAMES).filter(|name| self.vms.iter().all(|vm| vm.name != *name));
        let defined: Vec<usize> = (0..self.vms.len()).filter(|index| self.vms[*index].host.is_some()).collect();
        let (Some(&one), Some(&other)) = (rng.choice(&defined), rng.choice(&defined)) else {
            return free_name.into_iter().for_each(|name| self.create_vm(name, host, None));
        };
        let vm = self.vms[one].clone();
        let chain = self.chain(&vm.disks[0].path);
        match (rng.u32(..20), free_name) {
            // A guest of Proxmox VE keeps its ID and its disks, and is often deleted here, so that its ID is reused.
            (3 | 4, _) if self.platform == Platform::Proxmox => {}
            (5..=9 | 11, _) if self.platform == Platform::Proxmox && rng.bool() => self.delete(one),
            (5..=9 | 11, _) if self.platform == Platform::Proxmox => self.backups.push(self.copy(&vm)),
            (0..=2, Some(name)) => self.create_vm(name, host, chain.get(1).filter(|_| rng.bool()).cloned()),
            (3, Some(name)) => self.vms[one].name = name.to_owned(),
            (4, _) => self.vms[one].name = std::mem::replace(&mut self.vms[other].name, vm.name),
            (5, _) if vm.disks.len() > 1 && vm.disks.iter().all(|disk| !disk.is_shareable) => {
                let moved = self.vms[one].disks.pop();
                self.vms[other].disks.extend(moved);
            }
            (6, _) if one != other => {
                let shared = Disk { is_shareable: true, ..self.create_image(format!("shared-{}", self.counter).into(), None) };
                [one, other].into_iter().for_each(|index| self.vms[index].disks.push(shared.clone()));
            }
            (7 | 8, _) => self.vms[one].disks[0] = self.create_image(format!("overlay-{}", self.counter).into(), Some(chain[0].clone())),
            // A block commit leaves its overlay behind.
            (9, _) if chain.get(1).is_some_and(|base| self.users(base).count() == 1) => {
                self.vms[one].disks[0].path.clone_from(&chain[1]);
                self.run(one, host);
            }
            (10, _) => self.vms[one].has_saved_memory = true,
            (11, _) => {
                self.tpms.retain(|(own, _), _| *own != host);
                for vm in self.vms.iter_mut().filter(|vm| vm.host == Some(host)) {
                    vm.host = None;
                    vm.has_saved_memory = false;
                }
            }
            (12, _) => self.delete(one),
            (13..=15, _) => self.backups.push(self.copy(&vm)),
            (16, _) => self.run(one, host),
            _ => self.run(one, vm.host.unwrap_or(host)),
        }
    }

    fn delete(&mut self, index: usize) {
        self.vms.remove(index);
        self.delete_unused_images();
    }

    pub(super) fn delete_unused_images(&mut self) {
        let before = self.clone();
        self.images.retain(|path, _| before.users(path).next().is_some());
    }

    /// The same backup with a name, a UUID and paths of its own. Its headers still have the old paths.
    pub(super) fn for_new_vm(&mut self, backup: &Backup) -> Backup {
        let uuid = self.number();
        let source = PathBuf::from(format!("new-{uuid}"));
        let files = backup.files.iter().map(|(path, file)| (source.join(path), file.clone())).collect();
        let disks = backup.vm.disks.iter().map(|disk| Disk { path: source.join(&disk.path), ..*disk }).collect();
        Backup {
            files,
            owner: None,
            boot: backup.boot.clone(),
            vm: Vm { uuid, name: format!("new-{uuid}"), source, disks, ..backup.vm.clone() },
        }
    }

    /// What `host` knows.
    pub(super) fn facts(&self, backup: &Backup, host: usize, request: Request) -> Facts {
        let file = |(path, (image, role)): (&PathBuf, &(Image, Role))| {
            let above =
                self.images.iter().filter(|(own, other)| other.backing_file.as_ref() == Some(path) && !backup.files.contains_key(*own));
            let present = self.images.get(path);
            let overlay = |(own, other): (&PathBuf, &Image)| Overlay {
                path: own.clone(),
                is_outdated: present.is_some_and(|base| base.content > other.content),
            };
            File {
                path: path.clone(),
                role: *role,
                presence: presence(present, image),
                overlays: above.map(overlay).collect(),
                ..File::default()
            }
        };
        let stray = |(path, (image, _)): (&PathBuf, &(Image, Role))| {
            let name = image.backing_file.clone().filter(|name| !backup.files.contains_key(name))?;
            Some(Reference { image: path.clone(), meant: Some(backup.vm.source.join(&name)), name, is_rewritable: true, is_written: false })
        };
        let guest = |vm: &Vm| {
            let other_host = (vm.host != Some(host)).then(|| format!("{:?}", vm.host));
            PresentGuest {
                identity: vm.identity(),
                owner: Some(vm.number()),
                is_here: other_host.is_none(),
                saved_memory: vm.has_saved_memory.then(|| other_host.clone().map_or(SavedMemory::Here, SavedMemory::On)),
                other_hosts: Vec::from_iter(other_host),
                disks: vm.disks.clone(),
                backing_files: vm.disks.iter().flat_map(|disk| self.chain(&disk.path).split_off(1)).collect(),
                firmware: vec![vm.tpm_path()],
                ..PresentGuest::default()
            }
        };
        let saved = &backup.vm;
        let tpm = Firmware {
            path: saved.tpm_path(),
            presence: presence(self.tpms.get(&(host, saved.uuid)), &saved.saved_tpm),
            is_unusual: false,
        };
        let definition = Definition {
            identity: saved.identity(),
            owner: backup.owner,
            disks: saved.disks.clone(),
            firmware: vec![tpm],
            is_installed: self.vms.iter().any(|vm| vm.uuid == saved.uuid && vm.host == Some(host) && vm.disks == saved.disks),
            ..Definition::default()
        };
        Facts {
            request,
            was_begun: false,
            time_seconds: 0,
            files: backup.files.iter().map(file).collect(),
            references: backup.files.iter().filter_map(stray).collect(),
            definitions: vec![definition],
            guests: self.vms.iter().map(guest).collect(),
        }
    }

    pub(super) fn apply(&mut self, backup: &Backup, host: usize, plan: &Plan) {
        let saved = &backup.vm;
        for ((path, (image, _)), _) in backup.files.iter().zip(&plan.actions).filter(|(_, action)| **action != Action::Keep) {
            self.images.insert(path.clone(), image.clone());
        }
        for step in &plan.steps {
            match step {
                Step::Rebase { image, backing_file } => self.images.get_mut(image).unwrap().backing_file = Some(backing_file.clone()),
                Step::InstallFirmware { .. } => _ = self.tpms.insert((host, saved.uuid), saved.saved_tpm),
                Step::Define { name, .. } => {
                    let present = self.vms.extract_if(.., |vm| vm.uuid == saved.uuid).last();
                    let is_free = self.vms.iter().all(|vm| vm.source != saved.source);
                    let source = if is_free { saved.source.clone() } else { saved.uuid.to_string().into() };
                    let present = present.unwrap_or(Vm { source, has_saved_memory: false, ..saved.clone() });
                    self.vms.push(Vm { name: name.clone(), kind: saved.kind, host: Some(host), disks: saved.disks.clone(), ..present });
                }
                Step::InstallFirewall { .. } | Step::RenewGenerationId { .. } => {}
            }
        }
        for vm in self.vms.iter_mut().filter(|vm| vm.uuid == saved.uuid && vm.host == Some(host)) {
            vm.saved_tpm = self.tpms.get(&(host, vm.uuid)).copied().unwrap_or_default();
        }
    }
}
