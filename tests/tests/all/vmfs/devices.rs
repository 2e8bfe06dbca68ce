//! An import on a host whose QEMU lacks VMware's devices. `tests/san/cases/vmfs-devices.sh` boots such a VM.

use super::{MIB, copy, import, one_host, raw, save, text};
use anyhow::ensure;
use luna_tests::Result;
use luna_tests::vmfs::{self, on_qemu_without_vmware_devices, put_disk, put_machine, settings};
use luna_vmfs::sample::{Plan, Sample};
use std::fs;

#[test]
fn missing_devices_are_named_while_the_vm_runs_and_replaced_by_its_import() -> Result {
    let c = one_host("vmfs-devices")?;
    let mut store = Sample::new(Plan::new(6, "store"));
    let disk = raw(&c, "disk", MIB, &[0])?;
    put_machine(&mut store, "web", &disk)?;
    put_machine(&mut store, "running", &disk)?;
    vmfs::start(&mut store, "running/running");
    put_disk(&mut store, "sql/sql", &disk)?;
    store.put("sql/sql.vmx", settings("sql", &["sql.vmdk"]).replace("pvscsi", "lsisas1068").as_bytes());
    let lun = save(&c, "lun", &store)?.remove(0);
    let source = format!("vmfs:{lun}");

    let listed = on_qemu_without_vmware_devices(&c.dir, &["import", &source])?.out;
    for line in [
        "pvscsi, so ich9-ahci replaces it in: running, web\n",
        "mptsas1068, so ich9-ahci replaces it in: sql\n",
        "vmxnet3, so e1000e replaces it in: running, ",
    ] {
        ensure!(listed.contains(line), "'{line}' is missing: {listed}");
    }
    for vm in ["web", "sql"] {
        let dir = c.path(0, vm);
        fs::create_dir(&dir)?;
        let said = on_qemu_without_vmware_devices(&c.dir, &["import", &source, "--vm", vm, &text(&dir)])?.err;
        ensure!(said.contains("ich9-ahci replaces it") && said.contains("e1000e replaces it"), "{said}");
        let xml = fs::read_to_string(dir.join(format!("{vm}.xml")))?;
        ensure!(xml.contains("bus='sata'") && xml.contains("type='e1000e'") && !xml.contains("scsi"), "{xml}");
    }

    let listed = import(&c, &lun, &[])?.ok("the list with Debian's QEMU")?;
    ensure!(!listed.out.contains("lacks") && listed.err.is_empty(), "{listed:?}");
    copy(&c, &lun, "web", "kept", &[])?.ok("the import with Debian's QEMU")?;
    let xml = fs::read_to_string(c.path(0, "kept/web.xml"))?;
    ensure!(xml.contains("model='vmpvscsi'") && xml.contains("type='vmxnet3'"), "{xml}");
    c.finish()
}
