//! How long `luna ha` takes from the recovery of a host until libvirt may launch its VM.

use anyhow::{Context, Result};
use luna_tests::ha::{Layout, Site, write_fixed_file};
use serde_json::Value;

/// libvirt runs it after Luna's hook.
const CLOCK_HOOK: &str =
    r#"cd /etc/libvirt/hooks/qemu.d; printf '#!/bin/sh\ncat >/dev/null; date +%%s%%3N >/run/time-$2\n' >time; chmod +x time"#;
const TPM: &str = "<tpm model='tpm-tis'><backend type='emulator' version='2.0'/></tpm>";

fn last_recovery_ms(site: &Site, host: usize) -> Result<f64> {
    let history: Value = serde_json::from_str(&site.host(host).sh("luna events /srv/vms --json")?.out)?;
    let mut events = history["events"].as_array().into_iter().flatten();
    events.rfind(|event| event["kind"] == "recovered").and_then(|event| event["time_ms"].as_f64()).context("no host was recovered")
}

/// Prints a line for each failover. The transcript of the commands goes to standard error.
pub fn run(runs: usize, records: usize) -> Result<()> {
    Site::run(Layout::default(), |site| {
        for number in 0..records {
            let path = site.host(0).path(&format!("/srv/vms/.luna-protect/ha/vms/{number}"));
            write_fixed_file(&path, &format!(r#"{{"profile":{{"name":"vm{number}"}}}}"#))?;
        }
        (0..2).try_for_each(|host| site.sh(host, CLOCK_HOOK).map(drop))?;
        site.define(0, "web", TPM)?;
        println!("Seconds after the recovery of a host, with {records} further records\n\nhanded to libvirt  running");
        for run in 0..runs {
            let failing = run % 2;
            let survivor = 1 - failing;
            site.sh(failing, "virsh start web; sleep 35")?;
            site.power_off(failing)?;
            site.until(survivor, "test -s /run/time-started")?;
            let recovered_ms = last_recovery_ms(site, survivor)?;
            let seconds_until =
                |step| anyhow::Ok((site.sh(survivor, &format!("cat /run/time-{step}"))?.parse::<f64>()? - recovered_ms) / 1000.0);
            println!("{:17.2}  {:7.2}", seconds_until("prepare")?, seconds_until("started")?);
            site.sh(survivor, "virsh destroy web")?;
            site.power_on(failing)?;
        }
        Ok(())
    })
}
