//! Machines of VMware in datastores that [`luna_vmfs::sample`] makes, and what ESXi does to their files when it starts one.

use crate::{Output, Result, copied_machine::tree, luna_bin, run, tool};
use luna_vmfs::sample::{Block, Image, Plan, Sample};
use rustix::fs::{SeekFrom, seek};
use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::Path,
};

const MIB: u64 = 1 << 20;

/// The description of a flat disk. `cid`: VMware changes it at the first write after a start.
pub fn description(flat: &str, bytes: u64, cid: u32) -> String {
    format!(
        "# Disk DescriptorFile\nversion=1\nencoding=\"UTF-8\"\nCID={cid:08x}\nparentCID=ffffffff\ncreateType=\"vmfs\"\n\n\
         # Extent description\nRW {} VMFS \"{flat}\"\n\n# The Disk Data Base\n#DDB\n\nddb.adapterType = \"lsilogic\"\n",
        bytes / 512
    )
}

/// A value in a `.vmx` file.
fn escaped(text: &str) -> String {
    text.chars().map(|c| if c.is_ascii_control() || "\"|#".contains(c) { format!("|{:02X}", c as u8) } else { c.into() }).collect()
}

/// The `.vmx` file of a machine with 32 MiB of memory, BIOS, one vmxnet3 card, and these disks at a PVSCSI controller.
pub fn settings(name: &str, disks: &[&str]) -> String {
    let mut text = format!(
        r#".encoding = "UTF-8"
virtualHW.version = "19"
displayName = "{}"
guestOS = "debian11-64"
memSize = "32"
numvcpus = "1"
uuid.bios = "42 1c 00 11 22 33 44 55-66 77 88 99 aa bb cc dd"
scsi0.virtualDev = "pvscsi"
scsi0.present = "TRUE"
ethernet0.virtualDev = "vmxnet3"
ethernet0.generatedAddress = "00:50:56:aa:bb:01"
ethernet0.networkName = "VM Network"
ethernet0.present = "TRUE"
"#,
        escaped(name)
    );
    for (n, disk) in disks.iter().enumerate() {
        text += &format!("scsi0:{n}.fileName = \"{}\"\nscsi0:{n}.present = \"TRUE\"\n", escaped(disk));
    }
    text
}

/// Runs a command of Luna that must succeed, as on a host whose QEMU lacks VMware's devices. That QEMU is kept in `scratch`.
pub fn on_qemu_without_vmware_devices(scratch: &Path, words: &[&str]) -> Result<Output> {
    let emulator = scratch.join("qemu-system-x86_64");
    if !emulator.exists() {
        tool(&tree().join("tests/hosts/qemu-without-vmware.sh").display().to_string(), &[&emulator.display().to_string()])?;
    }
    let path = format!("PATH={}:{}", scratch.display(), std::env::var("PATH")?);
    run("env", &[&[path.as_str(), &luna_bin().display().to_string()], words].concat())?.ok("luna")
}

/// Each MiB of a sparse file that has data.
pub fn blocks_of(raw: &Path) -> Result<Vec<(u64, Block)>> {
    let (file, mut all, mut next) = (File::open(raw)?, Vec::new(), 0);
    let bytes = file.metadata()?.len();
    loop {
        let n = match seek(&file, SeekFrom::Data(next)) {
            Err(rustix::io::Errno::NXIO) => return Ok(all),
            found => found? / MIB,
        };
        let mut data = vec![0; MIB.min(bytes - n * MIB) as usize];
        file.read_exact_at(&mut data, n * MIB)?;
        all.push((n, Block::Written(data)));
        next = (n + 1) * MIB;
    }
}

/// Puts the description `STEM.vmdk` beside the file `STEM-flat.vmdk`.
pub fn describe(store: &mut Sample, stem: &str, bytes: u64, cid: u32) {
    let flat = format!("{}-flat.vmdk", stem.rsplit('/').next().unwrap_or(stem));
    store.put(&format!("{stem}.vmdk"), description(&flat, bytes, cid).as_bytes());
}

/// Puts a thin disk with the content of the sparse file `raw` into a datastore: `STEM.vmdk` and `STEM-flat.vmdk`.
pub fn put_disk(store: &mut Sample, stem: &str, raw: &Path) -> Result {
    let bytes = raw.metadata()?.len();
    store.put_disk(&format!("{stem}-flat.vmdk"), bytes, blocks_of(raw)?);
    describe(store, stem, bytes, 0xffff_fffe);
    Ok(())
}

/// Puts the machine `NAME/NAME.vmx` with the one disk `NAME/NAME.vmdk` into a datastore.
pub fn put_machine(store: &mut Sample, name: &str, raw: &Path) -> Result {
    store.put(&format!("{name}/{name}.vmx"), settings(name, &[&format!("{name}.vmdk")]).as_bytes());
    put_disk(store, &format!("{name}/{name}"), raw)
}

/// ESXi starts the machine with this disk.
pub fn start(store: &mut Sample, stem: &str) {
    store.lock(&format!("{stem}-flat.vmdk"), 1);
}

/// ESXi stops the machine, which has written to this disk of `bytes`.
pub fn stop(store: &mut Sample, stem: &str, bytes: u64) {
    let flat = format!("{stem}-flat.vmdk");
    store.lock(&flat, 0);
    describe(store, stem, bytes, 0x5eed_c0de);
    store.touch(&flat);
    store.touch(&format!("{stem}.vmdk"));
}

/// Changes the file of a LUN in place, from the state `before` to `now`.
pub fn update(path: &Path, before: &Image, now: &Image) -> Result {
    let file = File::options().write(true).open(path)?;
    now.changes_since(before).iter().try_for_each(|(at, bytes)| file.write_all_at(bytes, *at))?;
    Ok(file.sync_data()?)
}

/// Writes a LUN with a GPT and the datastore `datastore1` (VMFS 6), whose machine `web` has a scattered thin disk with the content of `raw`.
///
/// Also writes two lists of patches, with lines `OFFSET HEXBYTES` and the offset in decimal. With `IMAGE.locked` the machine runs in VMware.
/// With `IMAGE.changed`, after the first list or without it, the machine has run there and is off again.
pub fn write_web(image: &Path, raw: &Path) -> Result {
    let bytes = raw.metadata()?.len();
    let extents = vec![(0, (bytes >> 29) * 2 + 4)];
    let mut store = Sample::new(Plan { is_scattered: true, extents, ..Plan::new(6, "datastore1") });
    put_machine(&mut store, "web", raw)?;
    let off = store.luns[0].clone();
    off.save(image)?;
    let line = |(at, bytes): &(u64, Vec<u8>)| format!("{at} {}\n", hex::encode(bytes));
    let save =
        |ending: &str, changes: &[_]| fs::write(format!("{}.{ending}", image.display()), changes.iter().map(line).collect::<String>());
    start(&mut store, "web/web");
    let running = store.luns[0].clone();
    save("locked", &running.changes_since(&off))?;
    stop(&mut store, "web/web", bytes);
    Ok(save("changed", &[store.luns[0].changes_since(&off), store.luns[0].changes_since(&running)].concat())?)
}
