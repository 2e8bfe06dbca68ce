//! The saved UEFI variables and TPM state of a guest outlast the blank ones that replace them.

use super::lab::{Lab, text};
use super::platform::{Platform, create_images, disk, expect_backup};
use crate::upgrade::previous_release;
use anyhow::{Context, ensure};
use luna_tests::{Result, run};
use std::fs;

const FILES: [&str; 2] = ["state/VARS.fd", "state/tpm/tpm2-00.permall"];
const KEY: &str = "the-key-that-the-guest-has-sealed";
const BLANK: &str = "nothing-but-the-factory-defaults";
/// Changing the policy saves the definitions, and starts no job.
const SAVE: &str = "protect VOLUME/images --backup-keep 30";
/// The copy beside the disks, the current version, one that was lost entirely, and seven others in each of two groups.
const MAX_VERSIONS: usize = 17;

/// A host of the cluster that runs the guest.
struct Hypervisor<'a> {
    lab: &'a Lab,
    index: usize,
    platform: Platform<'a>,
}

impl<'a> Hypervisor<'a> {
    fn new(lab: &'a Lab, index: usize) -> Result<Self> {
        let host = Self { lab, index, platform: Platform::new(lab, &format!("platform{index}"))? };
        host.start("win")?;
        Ok(host)
    }

    fn start(&self, name: &str) -> Result {
        self.lab.host.set(self.index);
        let tpm = "<tpm><backend type='emulator'><source type='dir' path='HOST/state/tpm'/></backend></tpm>";
        let devices = [&disk("vda", "raw", "VOLUME/images/win/win.raw"), tpm].concat();
        let xml = format!(
            "<domain><name>{name}</name><uuid>7</uuid><os><nvram>HOST/{}</nvram></os><devices>{devices}</devices></domain>",
            FILES[0]
        );
        self.platform.write(&format!("live/{name}.xml"), &xml)
    }

    /// Most of a state stays the same from one boot to the next.
    fn boot(&self, secret: &str, count: usize) -> Result {
        self.lab.host.set(self.index);
        FILES.iter().try_for_each(|file| self.platform.write(file, &format!("{secret} {secret}, boot {count:08}")))
    }

    fn save(&self, secret: &str, count: usize) -> Result {
        self.boot(secret, count)?;
        self.platform.run(SAVE)?.ok("saving").map(drop)
    }
}

fn protected_guest(lab: &Lab) -> Result<Hypervisor<'_>> {
    create_images(lab, &["images/win/win.raw"])?;
    lab.ok("protect VOLUME/images --backup SHARE")?;
    Hypervisor::new(lab, 0)
}

fn files_with(lab: &Lab, content: &str) -> Result<Vec<String>> {
    Ok(run("grep", &["-rlF", content, &text(lab.path(""))])?.out.lines().map(String::from).collect())
}

fn expect_kept(lab: &Lab, content: &str) -> Result {
    let files = files_with(lab, content)?;
    let has = |kind: &str| files.iter().any(|file| file.contains(kind));
    ensure!(has("nvram") && has("permall"), "'{content}' is only in {files:?}");
    Ok(())
}

/// The content of the files that the notes with these words name.
fn noted(lab: &Lab, words: &str) -> Result<Vec<String>> {
    let report = lab.json("protect VOLUME")?;
    let notes = report["vms"][0]["notes"].as_array().context("no VM")?.iter().filter_map(|note| note.as_str());
    notes.filter(|note| note.contains(words)).map(|note| Ok(fs::read_to_string(note.rsplit(' ').next().unwrap_or_default())?)).collect()
}

#[test]
fn the_real_state_outlasts_a_blank_one_from_another_host() -> Result {
    let lab = Lab::new("firmware-hosts", 2)?;
    let hosts = [protected_guest(&lab)?, Hypervisor::new(&lab, 1)?];
    (0..2).try_for_each(|count| hosts[0].save(KEY, count))?;
    ensure!(noted(&lab, "replaced")?.is_empty(), "a routine update has a note");
    // The guest migrates many times before its host fails, and many times afterwards.
    (2..=10).try_for_each(|count| hosts[count % 2].save(KEY, count))?;
    hosts[1].save(BLANK, 0)?;
    let last_state = format!("{KEY}, boot {:08}", 10);
    let expect_noted = || -> Result {
        let earlier = noted(&lab, "from another host")?;
        ensure!(earlier.iter().filter(|content| content.ends_with(&last_state)).count() == 2, "the notes lead to {earlier:?}");
        Ok(())
    };
    expect_noted()?;
    (1..=20).try_for_each(|count| hosts[count / 2 % 2].save(BLANK, count))?;
    expect_noted()?;
    ensure!(files_with(&lab, ", boot ")?.len() <= MAX_VERSIONS * FILES.len(), "{:#?}", files_with(&lab, ", boot ")?);

    hosts[0].platform.stop("win")?;
    hosts[0].start("renamed")?;
    hosts[0].platform.protect("VOLUME --now", &["images/win protected"])?;
    expect_noted()?;
    let saved = "images/win/renamed.xml images/win/renamed.xml.nvram images/win/renamed.xml.tpm2-00.permall";
    expect_backup(&lab, "images/win", &format!("images/win/win.raw {saved}"))?;
    ensure!(fs::read_to_string(lab.path("images/win/renamed.xml.nvram"))?.starts_with(BLANK));
    lab.day.set(31);
    ensure!(noted(&lab, "replaced")?.is_empty());
    lab.finish()
}

#[test]
fn the_real_state_outlasts_a_blank_one_from_the_same_host() -> Result {
    let lab = Lab::new("firmware-same-host", 1)?;
    let host = protected_guest(&lab)?;
    host.save(KEY, 0)?;
    fs::rename(host.platform.root.join("state"), host.platform.root.join("lost"))?;
    host.save("A-SECOND-SECRET-OF-THIS-GUEST", 0)?;
    ensure!(noted(&lab, "created anew")?.iter().filter(|content| content.starts_with(KEY)).count() == 2);
    // The guest clears its TPM, which leaves the files in place.
    (1..10).try_for_each(|count| host.save("A-SECOND-SECRET-OF-THIS-GUEST", count))?;
    (0..10).try_for_each(|count| host.save(BLANK, count))?;
    expect_kept(&lab, KEY)?;
    expect_kept(&lab, "THIS-GUEST, boot 00000009")?;
    lab.finish()
}

#[test]
fn the_real_state_outlasts_the_trials_that_came_before_it() -> Result {
    let lab = Lab::new("firmware-trials", 2)?;
    let hosts = [protected_guest(&lab)?, Hypervisor::new(&lab, 1)?];
    for (index, letter) in ["A", "B", "C", "D"].into_iter().enumerate() {
        hosts[index % 2].save(&(10..30).map(|number| format!("{letter}{number}")).collect::<String>(), 0)?;
    }
    hosts[0].save(KEY, 0)?;
    (1..=4).try_for_each(|count| hosts[count % 2].save(BLANK, count))?;
    ensure!(noted(&lab, "from another host")?.iter().filter(|content| content.starts_with(KEY)).count() == 2);
    lab.finish()
}

#[test]
fn a_state_that_cannot_be_kept_is_not_replaced() -> Result {
    let lab = Lab::new("firmware-failures", 1)?;
    let host = protected_guest(&lab)?;
    host.save(KEY, 0)?;
    // Without its history, the volume is as release 0.4.0 has left it.
    let history = lab.path(".luna-protect/guests");
    let _ = fs::remove_dir_all(&history);
    fs::create_dir(&history)?;
    run("chattr", &["+i", &text(&history)])?.ok("chattr")?;
    host.boot(BLANK, 0)?;
    let output = host.platform.run(SAVE)?;
    ensure!(output.err.contains("cannot keep its") && files_with(&lab, BLANK)?.is_empty(), "{output:?}");
    run("chattr", &["-i", &text(&history)])?.ok("chattr")?;
    host.save(BLANK, 0)?;
    ensure!(noted(&lab, "may have come from another host")?.iter().filter(|content| content.starts_with(KEY)).count() == 2);
    lab.finish()
}

#[test]
fn a_kill_at_any_step_loses_no_state() -> Result {
    let lab = Lab::new("firmware-kills", 1)?;
    let host = protected_guest(&lab)?;
    for step in 1.. {
        let secret = format!("{KEY}-{step}");
        host.save(&secret, 0)?;
        let _ = fs::remove_dir_all(lab.path(".luna-protect/guests"));
        host.boot(BLANK, step)?;
        let inject = format!("inject=?rename,?renameat,renameat2:signal=KILL:when={step}");
        let output = host.platform.run_by(&["strace", "-f", "-o", "/dev/null", "-e", &inject, &text(luna_tests::luna_bin())], SAVE)?;
        expect_kept(&lab, &secret)?;
        host.save(BLANK, step)?;
        ensure!(noted(&lab, "replaced")?.iter().filter(|content| content.starts_with(&secret)).count() == 2, "after step {step}");
        if output.code == 0 {
            ensure!(step > 10, "only {step} steps were tried");
            break;
        }
    }
    lab.finish()
}

#[test]
fn the_real_state_outlasts_a_blank_one_from_the_previous_release() -> Result {
    let Some(previous) = previous_release() else { return Ok(()) };
    let lab = Lab::new("firmware-releases", 2)?;
    let hosts = [protected_guest(&lab)?, Hypervisor::new(&lab, 1)?];
    hosts[0].save(KEY, 0)?;
    hosts[1].boot(BLANK, 0)?;
    hosts[1].platform.run_by(&[&text(previous)], "protect VOLUME --now")?.ok("the previous release")?;
    expect_kept(&lab, KEY)?;
    hosts[1].save(BLANK, 1)?;
    ensure!(noted(&lab, "replaced")?.iter().filter(|content| content.starts_with(KEY)).count() == 2);
    lab.finish()
}
