//! An import never replaces the files of another VM, and never suggests it, whatever the VMs and their disks are named.

use super::{MIB, copy, has, one_host, raw, refused, same, save, text};
use anyhow::{Context, ensure};
use luna_tests::{
    Result, luna_bin, run, tool,
    vmfs::{description, put_disk, settings},
};
use luna_vmfs::sample::{Plan, Sample};
use std::{ffi::OsStr, fs, os::unix::ffi::OsStrExt, path::Path};

const SOURCE_XATTR: &str = "user.luna.import.source";

/// Adds a VM whose only disk is `DIR/web.vmdk`.
fn put_vm(store: &mut Sample, dir: &str, name: &str, content: &Path) -> Result {
    store.put(&format!("{dir}/web.vmx"), settings(name, &["web.vmdk"]).as_bytes());
    put_disk(store, &format!("{dir}/web"), content)
}

fn source_of(image: &Path) -> Result<String> {
    tool("getfattr", &["--only-values", "-n", SOURCE_XATTR, &text(image)])
}

#[test]
fn the_files_of_another_vm_are_never_replaced() -> Result {
    let c = one_host("vmfs-owners")?;
    let old = raw(&c, "old", MIB, &[0])?;
    let new = raw(&c, "new", 2 * MIB, &[1])?;
    let mut store = Sample::new(Plan::new(6, "store"));
    put_vm(&mut store, "a", "web-old", &old)?;
    put_vm(&mut store, "b", "web", &new)?;
    store.put("c/db.vmx", settings("db", &["../a/web.vmdk", "../b/web.vmdk"]).as_bytes());
    let lun = save(&c, "lun", &store)?.remove(0);
    let mut second = Sample::new(Plan::new(6, "second"));
    put_vm(&mut second, "b", "web", &old)?;
    let second = save(&c, "second", &second)?.remove(0);

    for (dir, is_from_earlier_release) in [("now", false), ("earlier", true)] {
        let first_image = c.path(0, dir).join("web.raw");
        copy(&c, &lun, "web-old", dir, &[])?.ok("the first VM")?;
        let volume = format!("/vmfs/volumes/{}", store.uuid());
        ensure!(source_of(&first_image)? == format!("{volume}/a/web.vmdk of the VM {volume}/a/web.vmx"));
        if is_from_earlier_release {
            rustix::fs::removexattr(&first_image, SOURCE_XATTR)?;
        }
        let out = copy(&c, &lun, "web", dir, &[])?.ok("a VM with the same disk name")?;
        ensure!(out.err.contains("web.raw belongs to ") && !out.err.contains("--force"), "{out:?}");
        refused(copy(&c, &lun, "web", dir, &[]), "web-web.raw exists; --force replaces it, and discards")?;
        copy(&c, &lun, "web", dir, &["--force"])?.ok("the same VM again")?;
        has(&c.path(0, dir), &["web-old.xml", "web-web.raw", "web.raw", "web.xml"])?;
        same(&old, &first_image)?;
        same(&new, &c.path(0, dir).join("web-web.raw"))?;
    }

    // Two VMs have the same name and the same path, on different datastores.
    let definition = fs::read(c.path(0, "now/web.xml"))?;
    let out = copy(&c, &second, "web", "now", &["--force"])?.ok("a VM of the same name")?;
    let name = out.out.lines().find_map(|line| line.split_once("virsh start ")).context("no start command")?.1;
    ensure!(name.starts_with("web-") && fs::read(c.path(0, "now/web.xml"))? == definition, "{out:?}");
    same(&old, &c.path(0, format!("now/{name}-web.raw")))?;
    same(&new, &c.path(0, "now/web-web.raw"))?;

    // An imported image has become the disk of a VM with another name.
    copy(&c, &lun, "web", "cloned", &[])?.ok("the template")?;
    let cloned = fs::read_to_string(c.path(0, "cloned/web.xml"))?.replace("<name>web<", "<name>shop<");
    fs::write(c.path(0, "cloned/shop.xml"), cloned)?;
    fs::remove_file(c.path(0, "cloned/web.xml"))?;
    copy(&c, &lun, "web", "cloned", &["--force"])?.ok("the template again")?;
    has(&c.path(0, "cloned"), &["shop.xml", "web-web.raw", "web.raw", "web.xml"])?;

    // Two disks of one VM have the same name, and are imported one after the other.
    copy(&c, &lun, "db", "only", &["--only", "scsi0:0"])?.ok("the first disk")?;
    let out = copy(&c, &lun, "db", "only", &["--only", "scsi0:1"])?;
    ensure!(out.code == 1 && out.err.contains("defines this VM with other disks") && !out.err.contains("--force"), "{out:?}");
    copy(&c, &lun, "db", "only", &["--force"])?.ok("both disks")?;
    same(&old, &c.path(0, "only/web.raw"))?;
    same(&new, &c.path(0, "only/web-scsi0_1.raw"))?;
    c.finish()
}

/// There is no device-mapper device for a LUN in a file, so `--start-now` ends with this error after it has passed all its checks.
const PASSED_CHECKS: &str = "--start-now needs a block device";

#[test]
fn start_now_removes_only_its_own_empty_leftovers() -> Result {
    let c = one_host("vmfs-leftovers")?;
    let content = raw(&c, "content", MIB, &[0])?;
    let mut store = Sample::new(Plan::new(6, "store"));
    // Without a NIC, the command needs no libvirt network.
    store.put("a/web.vmx", (settings("web", &["web.vmdk"]) + "ethernet0.present = \"FALSE\"\n").as_bytes());
    put_disk(&mut store, "a/web", &content)?;
    let lun = save(&c, "lun", &store)?.remove(0);
    let start = || copy(&c, &lun, "web", "vms", &["--start-now"]);
    let image = c.path(0, "vms/web.raw");
    let overlay = text(&c.path(0, "vms/web.qcow2"));
    copy(&c, &lun, "web", "vms", &[])?.ok("the offline copy")?;
    refused(start(), "web.raw exists: this VM was imported before")?;

    fs::File::create(&image)?.set_len(MIB)?;
    tool("qemu-img", &["create", "-f", "qcow2", &overlay, "1M"])?;
    refused(start(), "has no record of its source, so it may belong to another VM; choose another directory")?;
    tool("setfattr", &["-n", SOURCE_XATTR, "-v", &source_of(&image)?, &overlay])?;
    tool("qemu-io", &["-c", "write 0 4k", &overlay])?;
    refused(start(), "web.qcow2 exists: this VM was imported before")?;
    refused(copy(&c, &lun, "web", "vms", &["--force"]), "web.qcow2 exists, and may hold the newest data")?;
    has(&c.path(0, "vms"), &["web.qcow2", "web.raw", "web.xml"])?;

    tool("qemu-img", &["create", "-f", "qcow2", &overlay, "1M"])?;
    refused(start(), PASSED_CHECKS)?;
    has(&c.path(0, "vms"), &[])?;
    c.finish()
}

#[test]
fn any_directory_works_and_no_name_forges_a_line() -> Result {
    let c = one_host("vmfs-forged")?;
    let content = raw(&c, "content", MIB, &[0])?;
    let name = "a\nforged\u{2028}\x1b[2J";
    let mut store = Sample::new(Plan::new(6, "store"));
    put_vm(&mut store, "a", name, &content)?;
    let source = format!("vmfs:{}", save(&c, "lun", &store)?[0]);
    let dir = c.path(0, "").join(OsStr::from_bytes(b"B\xfcro\nforged\r"));
    fs::create_dir(&dir)?;
    for (vm, option, code) in [(name, "--only=web", 0), (name, "--only=web", 1), (name, "--start-now", 1), ("b\rforged", "--finish", 1)] {
        let out = c.luna(&[OsStr::new("import"), source.as_ref(), "--vm".as_ref(), vm.as_ref(), dir.as_ref(), option.as_ref()])?;
        let all = format!("{}{}", out.out, out.err);
        ensure!(out.code == code && !all.contains(['\r', '\x1b', '\u{2028}']) && !all.contains("\nforged"), "{out:?}");
    }
    same(&content, &dir.join("web.raw"))?;
    c.finish()
}

#[test]
fn the_definition_has_the_topology_and_the_serial_numbers_and_is_checked_first() -> Result {
    let c = one_host("vmfs-hardware")?;
    let content = raw(&c, "content", MIB, &[0])?;
    let mut store = Sample::new(Plan::new(6, "store"));
    put_disk(&mut store, "a/web", &content)?;
    let uuid = "ddb.uuid = \"60 00 C2 91 22 33 44 55-66 77 88 99 aa bb cc dd\"\n";
    store.put("a/web.vmdk", (description("web-flat.vmdk", MIB, 1) + uuid).as_bytes());
    let extras = "numvcpus = 8\ncpuid.coresPerSocket.cookie = 4\ndisk.EnableUUID = TRUE\nsata0:0.present = TRUE\nsata0:0.fileName = web.vmdk\n\
                  scsi0:5.present = TRUE\nscsi0:5.deviceType = scsi-passthru\n";
    store.put("a/web.vmx", (settings("web", &["web.vmdk"]) + extras).as_bytes());
    store.put("a/plain.vmx", (settings("plain", &["web.vmdk"]) + "numvcpus = 8\n").as_bytes());
    store.put("a/sql.vmx", settings("sql", &["web.vmdk"; 7]).replace("pvscsi", "lsisas1068").as_bytes());
    let lun = save(&c, "lun", &store)?.remove(0);

    let out = copy(&c, &lun, "web", "vms", &[])?.ok("web")?;
    ensure!(out.err.contains("its SCSI passthrough devices are not imported"), "{out:?}");
    let xml = fs::read_to_string(c.path(0, "vms/web.xml"))?;
    let serials = ["<serial>6000c2912233445566778899aabbccdd</serial>", "<wwn>6000c29122334455</wwn>", "<serial>6000c291223344556677<"];
    ensure!(xml.contains("sockets='2' cores='4'") && serials.iter().all(|serial| xml.matches(serial).count() == 1), "{xml}");
    copy(&c, &lun, "plain", "vms", &[])?.ok("plain")?;
    let xml = fs::read_to_string(c.path(0, "vms/plain.xml"))?;
    ensure!(xml.contains("sockets='1' cores='8'") && !xml.contains("<serial>"), "{xml}");

    // A private mount namespace makes the directory a storage of Proxmox VE.
    let storage = c.path(0, "pve");
    fs::create_dir(&storage)?;
    let script = r#"mount -t tmpfs etc /etc && mkdir /etc/pve && printf 'luna: vms\n\tpath %s\n' "$1" >/etc/pve/storage.cfg &&
                    exec "$0" import "vmfs:$2" --vm "$3" "$1" --vmid 100 --force"#;
    let import = |vm: &str| run("unshare", &["-m", "sh", "-c", script, &text(&luna_bin()), &text(&storage), &lun, vm]);
    refused(import("sql"), "at most 6 SATA")?;
    has(&storage, &[])?;
    import("web")?.ok("web for Proxmox VE")?;
    let created = fs::read_to_string(storage.join("create-100.sh"))?;
    ensure!(created.contains(",serial=6000c291223344556677,wwn=0x6000c29122334455"), "{created}");
    refused(import("plain"), "a/web.vmx; choose another VMID")?;
    c.finish()
}
