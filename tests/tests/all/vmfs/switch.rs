//! `--finish` is killed at each step, and the VM goes on writing. No later command may drop those writes.
//!
//! A script stands in for virsh, and qemu-io for the VM. The record is the one that earlier releases write, so no device is needed.

use super::{MIB, has, one_host, raw, refused, save, text};
use anyhow::{Context, ensure};
use luna_tests::{Cluster, Output, Result, luna_bin, run, tool, vmfs::put_machine};
use luna_vmfs::sample::{Plan, Sample};
use serde_json::json;
use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

/// The files `live` and `saved` in `$STATE` hold the two definitions. The script kills its caller at the moment that `$KILL` names.
const VIRSH: &str = r#"#!/bin/sh
call=$2
[ "$2" != blockjob ] || call=${5#--}
[ "$KILL" != "before $call" ] || { kill -KILL $PPID; exit 1; }
case $call in
list) [ ! -e "$STATE/live" ] || echo web ;;
dumpxml) if [ "$3" = --inactive ]; then cat "$STATE/saved" || exit; else cat "$STATE/live"; fi ;;
domstate) echo running ;;
raw) echo cur=1 end=1 ;;
pivot) tee "$STATE/live" <"$STATE/pivoted" >"$STATE/saved" ;;
esac
[ "$KILL" != "after $call" ] || kill -KILL $PPID
"#;

/// A VM whose block copy is in its mirroring phase.
struct Mirroring {
    dir: PathBuf,
    state: PathBuf,
    lun: String,
}

fn write(image: &Path, format: &str, pattern: u8) -> Result {
    tool("qemu-io", &["-f", format, "-c", &format!("write -P {pattern} 64k 64k"), &text(image)]).map(drop)
}

fn require_pattern(image: &Path, format: &str, pattern: u8) -> Result {
    tool("qemu-io", &["-r", "-f", format, "-c", &format!("read -P {pattern} 64k 64k"), &text(image)]).map(drop)
}

impl Mirroring {
    fn new(c: &Cluster, case: &str) -> Result<Self> {
        let content = raw(c, "content", MIB, &[0])?;
        let mut store = Sample::new(Plan::new(6, "store"));
        put_machine(&mut store, "web", &content)?;
        let vm = Self { dir: c.path(0, case), state: c.dir.join(case), lun: save(c, "lun", &store)?.remove(0) };
        fs::create_dir(&vm.dir)?;
        fs::create_dir(&vm.state)?;
        let overlay = vm.dir.join("web.qcow2");
        let copy = vm.dir.join("web.raw");
        tool("qemu-img", &["create", "-f", "qcow2", "-F", "raw", "-b", &text(&content), &text(&overlay)])?;
        fs::write(&copy, fs::read(&content)?)?;
        write(&overlay, "qcow2", 1)?;
        write(&copy, "raw", 1)?;
        let path = format!("/vmfs/volumes/{}/web/web.vmdk", store.uuid());
        let stamp = json!({ "content": 1, "lock": 1, "modified": 1 });
        let disk = json!({ "path": path, "stamp": stamp, "bytes": MIB, "device": "vmfs-test-000000000001", "raw": copy });
        let words = ["web", "web/web.vmx", "[store] web/web.vmx"];
        let record = json!({ "name": "web", "words": words, "vmid": null, "network": [], "only": [], "disks": [disk] });
        fs::write(vm.dir.join(".web.vmfs"), format!("{record}\n"))?;
        let domain = |source: &Path, mirror: &str| {
            format!("<domain><name>web</name><devices><disk><source file='{}'/>{mirror}</disk></devices></domain>", text(source))
        };
        fs::write(
            vm.state.join("live"),
            domain(&overlay, &format!("<mirror file='{}' format='raw' job='copy' ready='yes'/>", text(&copy))),
        )?;
        fs::write(vm.state.join("saved"), domain(&overlay, ""))?;
        fs::write(vm.state.join("pivoted"), domain(&copy, ""))?;
        fs::write(vm.state.join("virsh"), VIRSH)?;
        fs::set_permissions(vm.state.join("virsh"), fs::Permissions::from_mode(0o755))?;
        Ok(vm)
    }

    fn import(&self, kill: &str, options: &[&str]) -> Result<Output> {
        let state = text(&self.state);
        let environment = [format!("PATH={state}:{}", std::env::var("PATH")?), format!("STATE={state}"), format!("KILL={kill}")];
        let command = [text(&luna_bin()), "import".into(), format!("vmfs:{}", self.lun), "--vm=web".into(), text(&self.dir)];
        let words: Vec<_> = environment.iter().chain(&command).map(String::as_str).chain(options.iter().copied()).collect();
        run("env", &words)
    }

    /// Kills `--finish`, and then stops the VM. `--force` skips the check of the old disk, whose stamp is made up.
    fn kill_finish(&self, moment: &str) -> Result {
        let out = self.import(moment, &["--finish", "--force"])?;
        ensure!(out.code == -1, "--finish was not killed {moment}: {out:?}");
        Ok(fs::remove_file(self.state.join("live"))?)
    }

    /// Continues on a host that does not know the domain.
    fn change_host(&self) -> Result {
        Ok(fs::remove_file(self.state.join("saved"))?)
    }

    fn require_finished(&self, pattern: u8) -> Result {
        self.import("", &["--finish"])?.ok("--finish")?;
        has(&self.dir, &["web.raw"])?;
        require_pattern(&self.dir.join("web.raw"), "raw", pattern)
    }
}

#[test]
fn writes_to_the_renamed_overlay_are_kept() -> Result {
    let c = one_host("vmfs-resumed")?;
    for (case, options) in [("finish", &["--finish"][..]), ("force", &["--finish", "--force"]), ("start", &["--start-now"])] {
        let vm = Mirroring::new(&c, case)?;
        vm.kill_finish("before pivot")?;
        write(&vm.dir.join(".web.qcow2.switched"), "qcow2", 2)?;
        let out = vm.import("", options)?;
        ensure!(out.code == 1 && out.err.contains("web.qcow2 has its newest data"), "{out:?}");
        require_pattern(&vm.dir.join("web.qcow2"), "qcow2", 2)?;
    }
    c.finish()
}

#[test]
fn a_restarted_copy_is_not_accepted_for_containing_the_overlay() -> Result {
    let c = one_host("vmfs-recopied")?;
    let vm = Mirroring::new(&c, "vms")?;
    vm.kill_finish("before pivot")?;
    write(&vm.dir.join(".web.qcow2.switched"), "qcow2", 2)?;
    fs::write(vm.dir.join("web.raw"), vec![0; MIB as usize])?;
    write(&vm.dir.join("web.raw"), "raw", 2)?;
    let saved = fs::read(vm.state.join("saved"))?;
    vm.change_host()?;
    refused(vm.import("", &["--finish"]), "web.raw may differ")?;
    fs::write(vm.state.join("saved"), saved)?;
    let out = vm.import("", &["--finish"])?;
    ensure!(out.code == 1 && out.err.contains("web.qcow2 has its newest data"), "{out:?}");
    require_pattern(&vm.dir.join("web.qcow2"), "qcow2", 2)?;
    c.finish()
}

#[test]
fn the_copy_is_accepted_only_on_evidence() -> Result {
    let c = one_host("vmfs-evidence")?;
    let vm = Mirroring::new(&c, "equal")?;
    vm.kill_finish("before pivot")?;
    vm.require_finished(1)?;

    let vm = Mirroring::new(&c, "pivoted")?;
    vm.kill_finish("after pivot")?;
    write(&vm.dir.join("web.raw"), "raw", 2)?;
    vm.require_finished(2)?;

    let vm = Mirroring::new(&c, "confirmed")?;
    vm.kill_finish("after resume")?;
    write(&vm.dir.join("web.raw"), "raw", 2)?;
    vm.change_host()?;
    vm.require_finished(2)?;

    let vm = Mirroring::new(&c, "doubtful")?;
    vm.kill_finish("after pivot")?;
    write(&vm.dir.join("web.raw"), "raw", 2)?;
    vm.change_host()?;
    refused(vm.import("", &["--finish"]), "web.raw differ")?;
    refused(vm.import("", &["--start-now", "--force"]), "web.raw differ")?;
    let out = vm.import("", &["--finish", "--force"])?.ok("--force")?;
    let (_, kept) = out.err.lines().find_map(|line| line.split_once("is kept as ")).context("the overlay was not kept")?;
    require_pattern(Path::new(kept), "qcow2", 1)?;
    require_pattern(&vm.dir.join("web.raw"), "raw", 2)?;
    c.finish()
}

#[test]
fn an_interrupted_cleanup_is_completed() -> Result {
    let c = one_host("vmfs-cleanup")?;
    let vm = Mirroring::new(&c, "vms")?;
    vm.kill_finish("after resume")?;
    fs::rename(vm.dir.join(".web.vmfs"), vm.dir.join(".web.finished"))?;
    vm.require_finished(1)?;
    refused(vm.import("", &["--finish"]), "is already finished")?;
    c.finish()
}

#[test]
fn a_stale_overlay_is_not_prepared_and_starting_over_removes_only_the_files_of_the_vm() -> Result {
    let c = one_host("vmfs-over")?;
    let vm = Mirroring::new(&c, "it's here")?;
    fs::remove_file(vm.state.join("live"))?;
    fs::write(vm.state.join("saved"), fs::read_to_string(vm.state.join("pivoted"))?.replace("it's", "it&apos;s"))?;
    for option in ["--start-now", "--finish"] {
        refused(vm.import("", &[option]), "If 'virsh blockcopy --pivot' has succeeded, the copy has the newest data")?;
    }
    fs::write(vm.dir.join("web-web.raw"), "another VM")?;
    let out = vm.import("", &["--force"])?;
    let (_, commands) = out.err.split_once("then run: ").with_context(|| format!("no commands in {out:?}"))?;
    let devices = tool("bash", &["-c", &format!("dmsetup() {{ echo \"$@\"; }}; {commands}")])?;
    ensure!(devices.trim() == "remove vmfs-test-000000000001", "{devices}");
    has(&vm.dir, &["web-web.raw"])?;
    c.finish()
}
