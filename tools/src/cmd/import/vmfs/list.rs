//! Lists the VMs on datastores, with anything that prevents their import. The field names of the rows are JSON keys.

use super::{
    hardware::Hardware,
    old_lun::{self, OldDatastore},
    text::printable,
    vm::{Inventory, Vm},
};
use crate::cmd::import::report::warn;
use crate::size::human;
use anyhow::Result;
use luna_node::paste;
use serde::Serialize;
use serde_json::json;

#[derive(Serialize)]
struct Row {
    name: String,
    datastore: String,
    path: String,
    firmware: &'static str,
    memory_bytes: u64,
    cpus: u64,
    cards: usize,
    disks: Vec<DiskRow>,
    /// Empty if the VM is ready for import.
    obstacles: Vec<String>,
}

/// Sizes are known only for a disk that can be imported.
#[derive(Serialize)]
struct DiskRow {
    slot: String,
    file: String,
    bytes: Option<u64>,
    data_bytes: Option<u64>,
}

fn row(stores: &[OldDatastore<'_>], vm: &Vm<'_>) -> Row {
    let disks = vm.disks(stores);
    let hardware = Hardware::of(&vm.settings, &[]);
    let each = || disks.iter().filter_map(|(_, disk)| disk.as_ref().err()).map(ToString::to_string).collect();
    let obstacles = vm.obstacle(&disks).map_or_else(each, |obstacle| vec![obstacle]);
    let disks = disks.into_iter().map(|(slot, disk)| {
        let (bytes, data_bytes) = disk.ok().map(|disk| (disk.bytes, disk.data_bytes())).unzip();
        DiskRow { file: slot.file_name().into(), slot: slot.name, bytes, data_bytes }
    });
    Row {
        name: vm.name.clone(),
        datastore: vm.store.label().into(),
        path: vm.path.clone(),
        firmware: if hardware.is_uefi { "UEFI" } else { "BIOS" },
        memory_bytes: hardware.memory_mib.saturating_mul(1 << 20),
        cpus: hardware.cpus,
        cards: hardware.nics.len(),
        disks: disks.collect(),
        obstacles,
    }
}

fn cells(row: &Row) -> [String; 7] {
    let disk =
        |disk: &DiskRow| format!("{}{}", printable(&disk.file), disk.bytes.map(|bytes| format!(" {}", human(bytes))).unwrap_or_default());
    let data = row.disks.iter().map(|disk| disk.data_bytes).sum::<Option<u64>>().map_or("-".into(), human);
    let state = if row.obstacles.is_empty() { "ready".into() } else { row.obstacles.join(". ") };
    let disks = row.disks.iter().map(disk).collect::<Vec<_>>().join(", ");
    [row.name.clone(), disks, data, row.firmware.into(), human(row.memory_bytes), row.cards.to_string(), state]
}

fn print_table(rows: &[Row]) {
    let mut lines = vec![["VM", "DISKS", "DATA", "FIRMWARE", "MEMORY", "NICS", "STATE"].map(String::from)];
    lines.extend(rows.iter().map(cells));
    // Limit the column widths, so that one VM with many disks does not push all states off the screen.
    let widths: Vec<_> = (0..6).map(|n| lines.iter().map(|line| line[n].chars().count()).max().unwrap_or(0).min(44)).collect();
    for line in &lines {
        println!("{}{}", widths.iter().zip(line).map(|(width, cell)| format!("{cell:width$}  ")).collect::<String>(), line[6]);
    }
}

pub(super) fn run(source: &str, luns: &str, json: bool) -> Result<()> {
    let luns = old_lun::open_all(luns)?;
    let stores = old_lun::stores(&luns)?;
    let found = Inventory::on(&stores)?;
    found.errors.iter().for_each(warn);
    let rows: Vec<_> = found.vms.iter().map(|vm| row(&stores, vm)).collect();
    if json {
        let store = |s: &OldDatastore<'_>| json!({ "name": s.label(), "uuid": s.uuid(), "version": s.version(), "bytes": s.bytes() });
        println!("{:#}", json!({ "datastores": stores.iter().map(store).collect::<Vec<_>>(), "machines": rows, "errors": found.errors }));
        return Ok(());
    }
    for store in &stores {
        println!("{}: VMFS {}, {}, opened read-only", printable(store.label()), store.version(), human(store.bytes()));
    }
    if rows.is_empty() {
        println!("no VMs: no .vmx file was found. If this datastore holds only disks, add the LUN that holds their VM: vmfs:LUN,LUN");
        return Ok(());
    }
    print_table(&rows);
    if let Some((_, ready)) = rows.iter().zip(&found.vms).find(|(row, _)| row.obstacles.is_empty()) {
        println!("next, for example: luna import {} --vm {} DIR --start-now", paste::word(source), paste::word(&found.selector_for(ready)));
    }
    Ok(())
}
