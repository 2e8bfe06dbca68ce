//! How long `luna ha` takes from the power loss of a host until its guest writes again, with the default settings.

use anyhow::{Context, Result};
use luna_tests::ha::{Layout, Site, write_fixed_file};
use serde_json::Value;
use std::time::UNIX_EPOCH;

/// libvirt runs it after Luna's hook.
const CLOCK_HOOK: &str =
    r#"cd /etc/libvirt/hooks/qemu.d; printf '#!/bin/sh\ncat >/dev/null; date +%%s%%3N >/run/time-$2\n' >time; chmod +x time"#;
/// It asks libvirt, because a read of the image would itself count as waiting for the host.
const AWAIT_WRITE: &str = "until [ -s /run/time-started ]; do sleep 0.1; done
    until virsh domblkstat web hda | grep -q \"wr_req [1-9]\"; do sleep 0.1; done; date +%s%3N >/run/time-writing";
const TPM: &str = "<tpm model='tpm-tis'><backend type='emulator' version='2.0'/></tpm>";

fn last_recovery_ms(site: &Site, host: usize) -> Result<f64> {
    let history: Value = serde_json::from_str(&site.host(host).sh("luna events /srv/vms --json")?.out)?;
    let mut events = history["events"].as_array().into_iter().flatten();
    events.rfind(|event| event["kind"] == "recovered").and_then(|event| event["time_ms"].as_f64()).context("no host was recovered")
}

/// Prints a line for each failover. The transcript of the commands goes to standard error.
pub fn run(runs: usize, records: usize) -> Result<()> {
    Site::run(Layout { failover: "default", ..Layout::default() }, |site| {
        for number in 0..records {
            let path = site.host(0).path(&format!("/srv/vms/.luna-protect/ha/vms/{number}"));
            write_fixed_file(&path, &format!(r#"{{"profile":{{"name":"vm{number}"}}}}"#))?;
        }
        (0..2).try_for_each(|host| site.sh(host, CLOCK_HOOK).map(drop))?;
        site.define(0, "web", TPM)?;
        println!(
            "Seconds after the power loss of a host, with {records} further records\n\nrecovered  handed to libvirt  running  writing"
        );
        for run in 0..runs {
            let failing = run % 2;
            let survivor = 1 - failing;
            site.sh(failing, "virsh start web; sleep 35")?;
            site.sh(survivor, "rm -f /run/time-*")?;
            site.sh(survivor, &format!("setsid -f bash -c '{AWAIT_WRITE}' >/dev/null 2>&1"))?;
            let failed_ms = UNIX_EPOCH.elapsed()?.as_secs_f64() * 1000.0;
            site.power_off(failing)?;
            site.until(survivor, "test -s /run/time-writing")?;
            let seconds_until =
                |step| anyhow::Ok((site.sh(survivor, &format!("cat /run/time-{step}"))?.parse::<f64>()? - failed_ms) / 1000.0);
            let recovered_s = (last_recovery_ms(site, survivor)? - failed_ms) / 1000.0;
            println!(
                "{recovered_s:9.1}  {:17.1}  {:7.1}  {:7.1}",
                seconds_until("prepare")?,
                seconds_until("started")?,
                seconds_until("writing")?
            );
            site.sh(survivor, "virsh destroy web")?;
            site.power_on(failing)?;
        }
        Ok(())
    })
}
