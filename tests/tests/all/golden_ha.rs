//! The policies, records and marks that `luna ha` of earlier releases wrote keep their meaning.
//! `tests/golden/ha/make.sh` created them, and describes their content.

use crate::golden_protection::{columns, expect_values, items, mount_as};
use crate::protect::lab::text;
use crate::protect::platform::{create_host, on_host};
use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, copied_machine::tree, ha::write_fixed_file, luna_bin, tool};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

/// The definitions and the marks have absolute paths below this directory.
const WORK: &str = "/tmp/luna-golden/ha";
const STORE: &str = "volume/.luna-protect/ha";

fn path(below: impl AsRef<Path>) -> PathBuf {
    Path::new(WORK).join(below)
}

fn stored(name: &str) -> Result<Value> {
    Ok(serde_json::from_slice(&fs::read(path(name))?)?)
}

/// The JSON in the first copy of a file in the store.
fn read_fixed_file(name: &str) -> Result<Value> {
    let content = fs::read_to_string(path(STORE).join(name))?;
    let (_checksum, json) = content.lines().next().and_then(|line| line.split_once(' ')).context("no checksum")?;
    Ok(serde_json::from_str(json)?)
}

/// The host that has survived, with a stand-in for its libvirt.
struct Survivor {
    cluster: Cluster,
    /// What its release has reported.
    report: Value,
}

impl Survivor {
    fn sh(&self, script: &str) -> Result<String> {
        Ok(self.cluster.command(on_host(&path("host")).args(["sh", "-ec", script]).current_dir(WORK))?.ok(script)?.out)
    }

    fn ha(&self, arguments: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.sh(&format!("./luna ha volume {arguments} --json || [ $? = 1 ]"))?)?)
    }

    /// The note of a service counts only while it is recent, and for the present mount.
    fn renew_presence(&self) -> Result {
        let member = self.cluster.status(0)?["members"][0].take();
        let mut presence = read_fixed_file("hosts/0")?;
        presence["incarnation"] = member["incarnation"].clone();
        presence["time_ms"] = json!(u64::try_from(UNIX_EPOCH.elapsed()?.as_millis())?);
        write_fixed_file(&path(STORE).join(format!("hosts/{}", member["slot"])), &presence.to_string())
    }

    fn check_report(&self) -> Result {
        let summary = |report: &Value| {
            json!([
                report["is_enabled"],
                columns(&report["hosts"], &["name", "is_ready", "is_drained", "free_bytes", "problems"]),
                columns(&report["vms"], &["name", "uuid", "host", "state", "restarted_ms", "memory_bytes"]),
                items(&report["shortfalls"]).count()
            ])
        };
        let found = self.ha("")?;
        ensure!(summary(&found) == summary(&self.report), "the report has changed from\n{}\nto\n{found}", self.report);
        // Release 0.5.0 has neither setting.
        for key in ["quick_restart_ms", "overcommit_percent"].into_iter().filter(|key| !self.report[key].is_null()) {
            expect_values(key, &self.report[key], &found[key])?;
        }
        items(&self.report["vms"])
            .zip(items(&found["vms"]))
            .try_for_each(|(old, new)| expect_values("settings", &old["settings"], &new["settings"]))
    }

    fn check_events(&self) -> Result {
        let keys = ["record", "kind", "host", "time_ms"];
        let found = columns(&serde_json::from_str::<Value>(&self.sh("./luna events volume --json")?)?["events"], &keys);
        for event in items(&columns(&stored("events.json")?["events"], &keys)) {
            ensure!(items(&found).any(|other| other == event), "the event {event} is not in {found}");
        }
        Ok(())
    }

    /// The report does not show all fields, and a renamed one would silently get its default.
    fn rewrite_records(&self) -> Result {
        for uuid in items(&self.report["vms"]).filter_map(|vm| vm["uuid"].as_str()) {
            let file = format!("vms/{uuid}");
            let mut expected = read_fixed_file(&file)?;
            expected["settings"]["apart"] = json!(uuid);
            self.ha(&format!("{uuid} --apart {uuid}"))?;
            expect_values(&file, &expected, &read_fixed_file(&file)?)?;
        }
        Ok(())
    }

    /// A VM keeps running while its host is upgraded, so the new hook finds the mark of the earlier release.
    fn stop_running_vm(&self) -> Result {
        self.sh("./luna ha-hook release --reason destroyed </etc/libvirt/qemu/golden-web.xml")?;
        let report = self.ha("golden-web")?;
        ensure!(report["vms"][0]["state"] == "stopped", "HA would restart a VM that was stopped on purpose: {report}");
        Ok(())
    }

    fn restart_vm_of_failed_host(&self) -> Result {
        let vm = self.ha("golden-db --hosts all --stop")?["vms"][0].take();
        let uuid = vm["uuid"].as_str().context("no UUID")?;
        // Without a request, a new service would wait three minutes for the failed host. The request would wait for a real QEMU.
        self.sh(&format!(
            "./luna ha --serve & service=$!
             ./luna ha volume golden-db --start & request=$!
             until grep -qs {uuid} host/started; do sleep 0.1; done
             kill -KILL $service $request; wait"
        ))?;
        let original = fs::read_to_string(path("expected/golden-db.xml"))?;
        let (_warning_of_libvirt, definition) = original.split_once("-->").context("no comment")?;
        let installed = fs::read_to_string(path("host/etc/libvirt/qemu/golden-db.xml"))?;
        ensure!(installed.trim() == definition.trim(), "the VM was started with another definition: {installed}");
        tool("cmp", &[path("expected/tpm2-00.permall"), path(format!("host/var/lib/libvirt/swtpm/{uuid}/tpm2/tpm2-00.permall"))]).map(drop)
    }
}

fn check_archive(archive: &Path) -> Result {
    fs::create_dir_all(WORK)?;
    // Each test has its own mount namespace, so concurrent runs do not meet here.
    tool("mount", &["-t", "tmpfs", "-o", "mode=755", "none", WORK])?;
    tool("tar", &["-C", WORK, "-xf", &text(archive)])?;
    tool("cp", &["-a", &text(path("host/run/luna/ha")), "/run/luna"])?;
    symlink(luna_bin().canonicalize()?, path("luna"))?;
    create_host(&path("host"))?;
    let host = Survivor { cluster: mount_as("host-a", &path("lun"), path("volume"))?, report: stored("report.json")? };
    host.renew_presence()?;
    host.check_report()?;
    host.check_events()?;
    host.rewrite_records()?;
    host.stop_running_vm()?;
    host.restart_vm_of_failed_host()?;
    host.cluster.finish()?;
    tool("umount", &["--lazy", WORK]).map(drop)
}

#[test]
fn vms_that_earlier_releases_have_covered_are_reported_stopped_and_restarted() -> Result {
    let files = fs::read_dir(tree().join("tests/golden/ha"))?.flatten().map(|entry| entry.path());
    let archives: Vec<PathBuf> = files.filter(|path| path.extension().is_some_and(|extension| extension == "xz")).collect();
    ensure!(!archives.is_empty(), "there are no golden volumes with high availability");
    archives.iter().try_for_each(|archive| check_archive(archive).with_context(|| text(archive)))
}
