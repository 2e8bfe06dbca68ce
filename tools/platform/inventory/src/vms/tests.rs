//! Tables of layouts and the files that their VMs consist of. An ordinary directory stands for the volume.

use super::assembly::Probe;
use super::catalog::Catalog;
use super::description::{DescribedDisk, DescribedMedium, Description, Layer};
use super::inventory::Inventory;
use crate::jobs::JobKind;
use crate::vm_files::{FileId, Role, VmFiles};
use anyhow::Result;
use luna_client::images::Format;
use luna_client::temporary::Scratch;
use std::fs;
use std::path::{Path, PathBuf};

/// A file is `PATH` or `OVERLAY>BACKING`. One with `large` in its name has 16 MiB.
fn create(root: &Path, file: &str) -> Result<()> {
    let (name, backing) = file.split_once('>').unwrap_or((file, ""));
    let path = root.join(name);
    fs::create_dir_all(path.parent().unwrap_or(root))?;
    fs::write(
        &path,
        [b"QFI\xfb\0\0\0\x02", &20_u64.to_be_bytes()[..], &(backing.len() as u32).to_be_bytes(), backing.as_bytes()].concat(),
    )?;
    Ok(fs::File::options().write(true).open(path)?.set_len(if name.contains("large") { 16 << 20 } else { 4096 })?)
}

/// A guest is `NAME=FILE,...`. An absolute path is on other storage.
fn describe(guest: &str) -> Description {
    let (name, files) = guest.split_once('=').unwrap_or_default();
    let mut guest = Description { source: name.into(), definition: format!("{name}.xml").into(), ..Description::default() };
    for file in files.split(',') {
        let path = Some(PathBuf::from(file)).filter(|path| path.is_relative());
        let format = Format::of_name(file.as_ref()).unwrap_or_default();
        if luna_client::images::is_medium(file.as_ref()) {
            guest.media.push(DescribedMedium { name: file.into(), file: path.clone(), path });
        } else {
            let layers = path.iter().map(|path| Layer { path: path.clone(), format }).collect();
            guest.disks.push(DescribedDisk { label: "vda".into(), path, layers, format, ..DescribedDisk::default() });
        }
    }
    guest
}

/// Lists the disks, `<` dependencies, `+` other files, `!` defects with what they affect, and a `?` for each note.
fn summary(root: &Path, vm: &VmFiles) -> String {
    let name = |path: &PathBuf| path.trim_prefix(root).display().to_string();
    let sign = |role| match role {
        Role::Disk => "",
        Role::Dependency => "<",
        _ => "+",
    };
    let files = vm.files.iter().map(|file| format!("{}{}", sign(file.role), name(&file.path))).filter(|file| !file.contains(".xml"));
    let defects = vm.defects.iter().map(|defect| format!("!{}", Vec::from_iter(defect.affected.iter().map(name)).join(",")));
    Vec::from_iter(files.chain(defects).chain(vm.notes.iter().map(|_| "?".to_owned()))).join(" ")
}

fn assemble(files: &str, guests: &str, source: &str, kind: JobKind) -> Result<String> {
    let scratch = Scratch::create()?;
    let root = &scratch.path().canonicalize()?;
    files.split(' ').try_for_each(|file| create(root, file))?;
    let guests: Vec<Description> = guests.split_whitespace().map(describe).collect();
    guests.iter().flat_map(Description::saved_files).try_for_each(|path| fs::write(root.join(path), ""))?;
    let mut catalog = Catalog::empty(root);
    catalog.extend(guests);
    let mut inventory = Inventory::with(catalog)?;
    inventory.probe = Probe { id_of: |_| Ok(FileId::default()), is_snapshot: |path| Ok(path.to_string_lossy().ends_with("@old")) };
    Ok(summary(root, &inventory.vm(&inventory.catalog.absolute(source.as_ref()), kind)?))
}

#[test]
fn a_directory_without_a_definition_is_one_vm() -> Result<()> {
    for (files, expected) in [
        ("a.raw a.raw@old .hidden large large.iso notes vm-1-state-a.raw", "a.raw large +large.iso +notes"),
        ("a.qcow2>t/base.raw t/base.raw", "a.qcow2 <t/base.raw"),
        ("a.raw>t/secret.raw t/secret.raw", "a.raw"),
        ("a.raw a.snap1>a.raw", "a.raw a.snap1 ?"),
        ("overlay>t/base.raw t/base.raw", "overlay ?"),
        ("a.qcow2>t/m.qcow2 b.raw t/m.qcow2>/elsewhere", "a.qcow2 b.raw <t/m.qcow2 !a.qcow2,t/m.qcow2"),
        ("a.qcow2>c.qcow2 b.qcow2>a.qcow2 c.qcow2>gone", "a.qcow2 b.qcow2 c.qcow2 !a.qcow2,b.qcow2,c.qcow2"),
        ("a.qcow2>b.qcow2 b.qcow2>a.qcow2", "a.qcow2 b.qcow2"),
    ] {
        assert_eq!(assemble(files, "", "", JobKind::Backup)?, expected, "{files}");
    }
    Ok(())
}

#[test]
fn each_disk_and_medium_of_a_guest_is_copied_or_named() -> Result<()> {
    for (guests, source, backup, replica) in [
        ("a=a.raw,gone.raw,/dev/sdb", "a", "a.raw !gone.raw !", "a.raw !gone.raw !"),
        ("a=a.raw,seed.iso", "a", "a.raw +seed.iso", "a.raw +seed.iso"),
        ("a=a.raw,seed.iso,large.iso", "", "b.raw +large.iso", "b.raw +large.iso"),
        ("a=a.raw,large.iso,gone.iso,/other.iso", "a", "a.raw ? ? ?", "a.raw ? ? ?"),
        ("a=a.raw,seed.iso b=b.raw,seed.iso", "b", "b.raw +seed.iso", "b.raw ?"),
    ] {
        for (kind, expected) in [(JobKind::Backup, backup), (JobKind::Replication, replica)] {
            assert_eq!(assemble("a.raw b.raw seed.iso large.iso", guests, source, kind)?, expected, "{guests}: {kind:?}");
        }
    }
    Ok(())
}
