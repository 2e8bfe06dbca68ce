//! Runs `luna` on a host whose Proxmox VE and libvirt are stand-ins. The commands of the [`Lab`] itself run on a host that has neither.

use super::lab::{Lab, scribble};
use anyhow::{Context, ensure};
use luna_tests::{Output, Result, luna_bin};
use serde_json::Value;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/all/protect/platform.sh");
/// The running domains are in `live`. Their agents answer with an error of 3 MiB.
const VIRSH: &str = r#"#!/bin/sh
cd "${0%/*}"
for name; do :; done
case "$*" in
list*--all*) { ls etc/libvirt/qemu; ls live; } | sort -u | sed 's/.xml$//' ;;
list*) ls live | sed 's/.xml$//' ;;
define*) cp "$2" "etc/libvirt/qemu/$(sed -n 's|.*<name>\(.*\)</name>.*|\1|p' "$2").xml" ;;
undefine*) grep -l "$2" etc/libvirt/qemu/*.xml | xargs rm ;;
capabilities) ;;
start*) echo "$name" >>started ;;
dumpxml*) cat "live/$name.xml" ;;
*) echo "$1" >>agent.log; head -c 3M /dev/zero | tr '\0' x >&2; exit 1 ;;
esac
"#;

pub(crate) struct Platform<'a> {
    lab: &'a Lab,
    pub root: PathBuf,
}

/// The XML of a disk.
pub(crate) fn disk(label: &str, format: &str, path: &str) -> String {
    format!("<disk type='file' device='disk'><driver type='{format}'/><source file='{path}'/><target dev='{label}'/></disk>")
}

fn create_parent(path: &Path) -> Result {
    Ok(fs::create_dir_all(path.parent().context("no parent")?)?)
}

/// Creates small raw images on the volume.
pub(crate) fn create_images(lab: &Lab, paths: &[&str]) -> Result {
    for path in paths.iter().map(|path| lab.path(path)) {
        create_parent(&path)?;
        scribble(&path, 0, 4096, fastrand::u64(..))?;
    }
    Ok(())
}

/// Compares the report with lines such as `pool/web protected`.
pub(crate) fn expect_vms(report: &Value, expected: &[&str]) -> Result {
    let line = |vm: &Value| Some(format!("{} {}", vm["vm"].as_str()?, vm["state"].as_str()?));
    let found: Vec<String> = report["vms"].as_array().into_iter().flatten().filter_map(line).collect();
    ensure!(found == expected && report["other_jobs"][0].is_null(), "expected {expected:?}, found {found:?}: {report}");
    Ok(())
}

/// Compares the files in the newest backup of a VM, apart from its description, with a list that is separated by spaces.
pub(crate) fn expect_backup(lab: &Lab, vm: &str, expected: &str) -> Result {
    let backups = lab.json("backup list SHARE")?;
    let newest = backups.as_array().into_iter().flatten().rfind(|backup| backup["vm"] == vm).with_context(|| format!("{vm}: {backups}"))?;
    let paths = newest["files"].as_array().into_iter().flatten().filter_map(|file| file["path"].as_str());
    let mut found: Vec<&str> = paths.filter(|path| !path.ends_with(".luna-vm")).collect();
    let mut expected: Vec<&str> = expected.split(' ').collect();
    found.sort_unstable();
    expected.sort_unstable();
    ensure!(found == expected, "the backup of {vm} has {found:?} instead of {expected:?}");
    Ok(())
}

/// Gives the directory `root` the files of a host without guests.
pub(crate) fn create_host(root: &Path) -> Result {
    for directory in ["etc/libvirt/qemu", "etc/pve", "var/lib/libvirt", "live", "hanging"] {
        fs::create_dir_all(root.join(directory))?;
    }
    fs::write(root.join("virsh"), VIRSH)?;
    Ok(fs::set_permissions(root.join("virsh"), Permissions::from_mode(0o755))?)
}

/// A command that runs its further arguments on the host with these files.
pub(crate) fn on_host(root: &Path) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--mount", "--propagation", "private", SCRIPT]).arg(root);
    command
}

impl<'a> Platform<'a> {
    pub(crate) fn new(lab: &'a Lab, name: &str) -> Result<Self> {
        let platform = Self { lab, root: lab.cluster.dir.join(name) };
        create_host(&platform.root)?;
        platform.write("etc/pve/storage.cfg", "luna: vms\n\tpath VOLUME\n\nluna: slow\n\tpath REMOTE\n\nlvm: lvm\n\tvgname a\n")?;
        Ok(platform)
    }

    /// Like [`Lab::expand`], but `HOST` is the root of this host.
    pub(crate) fn expand(&self, text: &str) -> String {
        self.lab.expand(text).replace("HOST", &self.root.to_string_lossy())
    }

    pub(crate) fn write(&self, path: &str, content: &str) -> Result {
        create_parent(&self.root.join(path))?;
        Ok(fs::write(self.root.join(path), self.expand(content))?)
    }

    fn write_domain(&self, directory: &str, name: &str, os: &str, devices: &[String]) -> Result {
        let xml =
            format!("<domain><name>{name}</name><uuid>uuid-{name}</uuid><os>{os}</os><devices>{}</devices></domain>", devices.concat());
        self.write(&format!("{directory}/{name}.xml"), &xml)
    }

    pub(crate) fn define(&self, name: &str, os: &str, devices: &[String]) -> Result {
        self.write_domain("etc/libvirt/qemu", name, os, devices)
    }

    /// Without a definition, the domain is transient.
    pub(crate) fn start(&self, name: &str, devices: &[String]) -> Result {
        self.write_domain("live", name, "", devices)
    }

    pub(crate) fn stop(&self, name: &str) -> Result {
        Ok(fs::remove_file(self.root.join(format!("live/{name}.xml")))?)
    }

    pub(crate) fn run(&self, line: &str) -> Result<Output> {
        self.run_by(&[&luna_bin().to_string_lossy()], line)
    }

    /// `luna` is another binary, or a command line that ends with one.
    pub(crate) fn run_by(&self, luna: &[&str], line: &str) -> Result<Output> {
        self.lab.cluster.command(on_host(&self.root).args(luna).args(line.split(' ').map(|word| self.expand(word))))
    }

    /// Runs `luna protect`, and checks its report with [`expect_vms`].
    pub(crate) fn protect(&self, arguments: &str, expected: &[&str]) -> Result<Value> {
        let output = self.run(&format!("protect {arguments} --json"))?;
        let report = serde_json::from_str(&output.out).with_context(|| format!("{arguments}: {output:?}"))?;
        expect_vms(&report, expected).with_context(|| format!("{arguments}: {:.2000}", output.err))?;
        Ok(report)
    }
}
