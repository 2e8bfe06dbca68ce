//! Lists the VMs on datastores, with anything that prevents their import or that it would replace. This is the dry run of an import, and
//! also works for running VMs. The fields are JSON keys, in the order of the output.

use super::{
    emulator::{Emulator, Substitution},
    hardware::{self, Hardware},
    old_lun::{self, OldDatastore},
    vm::{Inventory, Vm},
};
use anyhow::Result;
use serde::Serialize;

/// What some LUNs hold.
#[derive(Clone, Debug, Serialize)]
pub struct Listing {
    /// Their datastores.
    pub datastores: Vec<ListedDatastore>,
    /// What could not be read.
    pub errors: Vec<String>,
    /// The VMs on all datastores.
    pub machines: Vec<ListedVm>,
    /// A name that selects the first VM without obstacles.
    #[serde(skip)]
    pub first_ready: Option<String>,
}

/// A VMFS datastore.
#[derive(Clone, Debug, Serialize)]
pub struct ListedDatastore {
    /// Its size.
    pub bytes: u64,
    /// Its label.
    pub name: String,
    /// Its UUID, as ESXi shows it.
    pub uuid: String,
    /// The major version of VMFS.
    pub version: u8,
}

/// A VM on a datastore.
#[derive(Clone, Debug, Serialize)]
pub struct ListedVm {
    /// The number of NICs.
    pub cards: usize,
    /// The number of vCPUs.
    pub cpus: u64,
    /// The label of the datastore with its `.vmx` file.
    pub datastore: String,
    /// Its disks.
    pub disks: Vec<ListedDisk>,
    /// `BIOS` or `UEFI`.
    pub firmware: &'static str,
    /// The size of its memory.
    pub memory_bytes: u64,
    /// Its name in VMware.
    pub name: String,
    /// What prevents its import.
    pub obstacles: Vec<String>,
    /// Where it is on the datastore.
    pub path: String,
    /// The devices that an import on this host replaces.
    pub substitutions: Vec<Substitution>,
}

/// A disk of a VM.
#[derive(Clone, Debug, Serialize)]
pub struct ListedDisk {
    /// Its size, if it can be imported.
    pub bytes: Option<u64>,
    /// The amount of data to copy.
    pub data_bytes: Option<u64>,
    /// The name of its descriptor.
    pub file: String,
    /// For example `scsi0:1`.
    pub slot: String,
}

fn row(stores: &[OldDatastore<'_>], vm: &Vm<'_>, emulator: &Emulator) -> ListedVm {
    let disks = vm.disks(stores);
    let mut hardware = Hardware::of(&vm.settings, &[]);
    let substitutions = emulator.fit(&mut hardware::slots(&vm.settings), &mut hardware.nics);
    let each = || disks.iter().filter_map(|(_, disk)| disk.as_ref().err()).map(ToString::to_string).collect();
    let obstacles = vm.obstacle(&disks).map_or_else(each, |obstacle| vec![obstacle]);
    let disks = disks.into_iter().map(|(slot, disk)| {
        let (bytes, data_bytes) = disk.ok().map(|disk| (disk.bytes, disk.data_bytes())).unzip();
        ListedDisk { file: slot.file_name().into(), slot: slot.name, bytes, data_bytes }
    });
    ListedVm {
        name: vm.name.clone(),
        datastore: vm.store.label().into(),
        path: vm.path.clone(),
        firmware: if hardware.is_uefi { "UEFI" } else { "BIOS" },
        memory_bytes: hardware.memory_mib.saturating_mul(1 << 20),
        cpus: hardware.cpus,
        cards: hardware.nics.len(),
        disks: disks.collect(),
        obstacles,
        substitutions,
    }
}

/// Lists the VMs on `luns`, which are separated by commas.
pub fn list(luns: &str) -> Result<Listing> {
    let luns = old_lun::open_all(luns)?;
    let stores = old_lun::stores(&luns)?;
    let found = Inventory::on(&stores)?;
    let emulator = Emulator::of_this_host();
    emulator.warn_if_unknown();
    let machines: Vec<_> = found.vms.iter().map(|vm| row(&stores, vm, &emulator)).collect();
    let first_ready = machines.iter().zip(&found.vms).find(|(row, _)| row.obstacles.is_empty()).map(|(_, vm)| found.selector_for(vm));
    let datastore = |store: &OldDatastore<'_>| ListedDatastore {
        bytes: store.bytes(),
        name: store.label().into(),
        uuid: store.uuid().into(),
        version: store.version(),
    };
    Ok(Listing { datastores: stores.iter().map(datastore).collect(), errors: found.errors, machines, first_ready })
}
