//! `luna doctor` finds the lines of fstab that would fail at the next boot.

use anyhow::ensure;
use luna_tests::{Cluster, Result, Setup, luna_bin};
use std::process::Command;

#[test]
fn only_a_line_that_would_mount_the_volume_passes() -> Result {
    let cluster = Cluster::with("fstab-check", Setup { hosts: 2, bytes: 1 << 30, slots: 4, ..Setup::default() })?;
    let dir = &cluster.hosts[0].dir;
    let table = cluster.dir.join("fstab");
    let verdict = |text: &str| -> Result<String> {
        std::fs::write(&table, text)?;
        let output = Command::new(luna_bin()).arg("doctor").arg(dir).env("LIBMOUNT_FSTAB", &table).output()?;
        Ok(String::from_utf8(output.stdout)?.lines().filter(|line| line.starts_with("bad   fstab")).collect())
    };
    let good = format!("{} {} luna _netdev,noauto,x-luna.wait", cluster.lun(), dir.display());
    let found = verdict(&format!("# luna luna\n{good} 0 0 # VMs\n"))?;
    ensure!(found.is_empty(), "{found}");
    let other = cluster.dir.join("other.img").display().to_string();
    std::fs::File::create(&other)?.set_len(1 << 30)?;
    cluster.luna(&["mkfs", &other, "--yes", "-N", "2"])?.ok("luna mkfs")?;
    for (text, reason) in [
        (format!("{good},nointr"), "unknown mount option"),
        (format!("{good}, discard 0 0"), "is ignored"),
        (format!("{good},on_evict=/missing"), "no such program"),
        (format!("{good},name=host-b"), "already called"),
        (format!("{good},listen=7000,metrics=7000"), "used twice"),
        (format!("{good},ro"), "read-only"),
        (format!("{good}\n{good}"), "only the first"),
        (good.replace(" luna ", " lunafs "), "third field"),
        (good.replace(&cluster.lun(), "/dev/missing"), "no device"),
        (good.replace(&cluster.lun(), &other), "another volume"),
    ] {
        let found = verdict(&text)?;
        ensure!(found.contains(reason), "{text}: {found}");
    }
    cluster.finish()
}

#[test]
fn a_volume_of_fstab_that_is_not_mounted_is_a_problem() -> Result {
    let cluster = Cluster::with("not-mounted", Setup { hosts: 1, bytes: 1 << 30, slots: 4, ..Setup::default() })?;
    let dir = cluster.dir.join("absent").display().to_string();
    let table = cluster.dir.join("fstab");
    let luna = |words: &[&str]| -> Result<(Option<i32>, String)> {
        let output = Command::new(luna_bin()).args(words).env("LIBMOUNT_FSTAB", &table).output()?;
        Ok((output.status.code(), String::from_utf8([output.stdout, output.stderr].concat())?))
    };
    let mounted = format!("{} {} luna _netdev", cluster.lun(), cluster.hosts[0].dir.display());
    std::fs::write(&table, format!("{mounted}\nLABEL=away {dir} luna _netdev\nLABEL=spare /spare luna noauto\n"))?;
    for (words, code, text) in [
        (&["status", &dir][..], 1, format!("STOPPED: away, not mounted\nwhy       LABEL=away is not mounted on {dir};")),
        (&["status", &dir, "--json"], 1, "\"not-mounted\"".into()),
        (&["status", &dir, "--metrics"], 0, "luna_health{volume=\"away\"} 3".into()),
        (&["status"], 0, format!("otherwise run: mount {dir}")),
        (&["status", "--json"], 0, "\"not-mounted\"".into()),
        (&["doctor", &dir], 1, format!("bad   not-mounted: {dir}: ")),
        (&["doctor", &dir], 1, "Action: restore the connection to the LUN; if the line is wrong".into()),
    ] {
        let (found_code, said) = luna(words)?;
        ensure!(found_code == Some(code) && said.contains(&text), "{words:?}: {found_code:?}, {said}");
        ensure!(said.matches("is not mounted on").count() <= 1, "{words:?} reports a mounted volume, or one with noauto: {said}");
    }
    let (code, said) = luna(&["status", &cluster.hosts[0].dir.display().to_string()])?;
    ensure!(code == Some(0) && said.starts_with("OK"), "{said}");
    cluster.finish()
}

#[test]
fn thousands_of_lines_are_checked_in_little_memory() -> Result {
    const LINES: usize = 3000;
    let dir = tempfile::tempdir()?;
    let table = dir.path().join("fstab");
    let line = |n| format!("{0}/lun{n} {0}/vms{n} luna _netdev 0 0\n", dir.path().display());
    std::fs::write(&table, String::from_iter((0..LINES).map(line)))?;
    // Whether the threads exhaust the address space depends on their timing.
    for limit in ["--data"].into_iter().chain(["--as"; 8]) {
        let mut doctor = Command::new("prlimit");
        doctor.arg(format!("{limit}={}", 512 << 20)).arg(luna_bin()).arg("doctor").env("LIBMOUNT_FSTAB", &table);
        let output = doctor.output()?;
        let verdicts = String::from_utf8(output.stdout)?.lines().filter(|line| line.contains(" of /etc/fstab ")).count();
        ensure!(verdicts == LINES, "{limit}: {verdicts} verdicts, {}: {}", output.status, String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}
