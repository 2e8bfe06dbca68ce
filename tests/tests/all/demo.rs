//! Runs `luna demo` like a user: once with a virtual machine, and once with a plain writer process.

use anyhow::{Context, ensure};
use luna_tests::{Result, luna_bin, run_long};

fn demo(args: &[&str]) -> Result<String> {
    let bin = luna_bin().display().to_string();
    let mut all = vec!["demo"];
    all.extend(args);
    let out = run_long(&bin, &all)?.ok("luna demo")?;
    ensure!(out.out.contains("All steps passed"), "the demo ends with: {}", out.out);
    // tests/san/cases/demo.sh runs the demo on a kernel with device-mapper
    let has_mapper = std::fs::File::options().read(true).write(true).open("/dev/mapper/control").is_ok();
    let (is_attached, is_file) = (out.out.contains("from /dev/mapper/luna-"), out.out.contains("runs from the file"));
    ensure!(is_attached != is_file, "the demo does not say how the machine gets its disk: {}", out.out);
    let lacks_loop = out.out.contains("loop device: /dev/loop");
    let has_driver = std::fs::read_to_string("/proc/misc")?.contains("device-mapper");
    ensure!(
        lacks_loop || is_attached == (has_mapper || !has_driver),
        "device-mapper can be used: {has_mapper}, but the demo says: {}",
        out.out
    );
    check_crash(&out.out).with_context(|| format!("the demo says: {}", out.out))?;
    check_failover(&out.out).with_context(|| format!("the demo says: {}", out.out))?;
    Ok(out.out)
}

/// No step may be skipped on a kernel that can resume.
fn check_crash(told: &str) -> Result {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
    if release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok()).lt([6, 9]) {
        luna_prerequisite::missing("Linux 6.9 or later", "boot such a kernel");
        return Ok(());
    }
    ensure!(!told.contains("skipped"), "a step was skipped");
    ensure!(told.contains("was recovered and has resumed"), "the VM has not survived a crash of its daemon");
    Ok(())
}

/// The number after the last occurrence of `words`.
fn number_after(told: &str, words: &str) -> Result<u64> {
    let (_, rest) = told.rsplit_once(words).with_context(|| format!("'{words}' is missing"))?;
    Ok(rest.split(|c: char| !c.is_ascii_digit()).next().unwrap_or_default().parse()?)
}

/// The VM must continue on the second site from the recovery point, and not from where it was when the first site failed.
fn check_failover(told: &str) -> Result {
    let replicated = number_after(told, "holds records 1 to ")?;
    ensure!(number_after(told, "the VM had reached record ")? > replicated, "the VM wrote nothing after the recovery point");
    ensure!(number_after(told, "records of the recovery point: 1 to ")? == replicated, "other data was restored");
    ensure!(number_after(told, "found: 1 to ")? > replicated, "the VM wrote nothing on the second site");
    Ok(())
}

#[test]
fn the_whole_story() -> Result {
    let told = demo(&[])?;
    ensure!(told.contains("without a gap"), "the demo did not verify the counter: {told}");
    if told.contains("plain writer process") {
        luna_prerequisite::missing("QEMU and the guest kernel in target/guest", luna_prerequisite::RUN_SETUP);
    }
    Ok(())
}

#[test]
fn with_four_hosts_and_no_guest() -> Result {
    let scratch = tempfile::tempdir()?;
    let dir = scratch.path().join("demo");
    let shown = dir.display().to_string();
    let told = demo(&["--hosts", "4", "--no-vm", "--dir", &shown])?;
    ensure!(told.contains("host-d") && told.contains("plain writer process"), "{told}");
    let left = std::fs::read_dir(&dir)?.count();
    ensure!(left == 0, "the demo left {left} files");
    Ok(())
}
