//! The LUN refuses all writes for a while, but can still be read.

use anyhow::ensure;
use luna_tests::io::{Aligned, direct, expect};
use luna_tests::write_protection::WriteProtection;
use luna_tests::{Cluster, Kind, Result, Setup, luna_bin, tool, wait_until};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const HOSTS: usize = 2;
const TIMEOUT: Duration = Duration::from_mins(1);
/// Together with the 8 s until the hosts pause, this is longer than the lease.
const PAUSE: Duration = Duration::from_secs(7);
const WRITE_BYTES: usize = 64 << 10;

/// One loop device for each host, on one file.
struct LoopDevices {
    file: tempfile::NamedTempFile,
    devices: Vec<String>,
}

impl LoopDevices {
    fn mounted(name: &str) -> Result<(Self, Cluster)> {
        let mut lun = Self { file: tempfile::NamedTempFile::new()?, devices: Vec::new() };
        lun.file.as_file().set_len(4 << 30)?;
        for _ in 0..HOSTS {
            lun.devices.push(tool("losetup", &["--find", "--show", &lun.file.path().to_string_lossy()])?.trim().to_owned());
        }
        tool(&luna_bin().to_string_lossy(), &["mkfs", &lun.devices[0], "--slots", "4", "--yes", "-f"])?;
        let setup = Setup { hosts: HOSTS, devices: lun.devices.clone(), options: "fence=lease", ..Setup::default() };
        Ok((lun, Cluster::with(name, setup)?))
    }

    fn set_read_only(&self, host: usize, is_on: bool) -> Result {
        tool("blockdev", &[if is_on { "--setro" } else { "--setrw" }, &self.devices[host]]).map(drop)
    }
}

impl Drop for LoopDevices {
    fn drop(&mut self) {
        for (host, device) in self.devices.iter().enumerate() {
            let _ = self.set_read_only(host, false);
            let _ = tool("losetup", &["--detach", device]);
        }
    }
}

/// Writes a pattern into an image, and flushes it. This is a process, so that the test has no file open on a paused mount.
fn start_write(cluster: &Cluster, image: &Path, seed: u64) -> Result<Child> {
    let source = tempfile::tempfile_in(&cluster.dir)?;
    source.write_all_at(Aligned::pattern(WRITE_BYTES, seed).bytes(), 0)?;
    let mut dd = Command::new("dd");
    dd.arg(format!("of={}", image.display())).args(["bs=64K", "oflag=direct", "conv=notrunc,fsync", "status=none"]);
    Ok(dd.stdin(Stdio::from(source)).spawn()?)
}

fn says_write_protected(cluster: &Cluster, host: usize) -> bool {
    let status = cluster.luna(&["status", &cluster.hosts[host].dir.to_string_lossy()]);
    status.is_ok_and(|status| status.out.contains("the LUN has been write-protected"))
}

/// During the protection, each host overwrites one image, and creates another in a directory that both need.
fn guests_only_pause(mut cluster: Cluster, mut set_protection: impl FnMut(&mut Cluster, bool) -> Result) -> Result {
    let mut images = Vec::new();
    for host in 0..HOSTS {
        fs::create_dir(cluster.path(host, host.to_string()))?;
        images.push(cluster.path(host, format!("{host}/old.raw")));
    }
    fs::create_dir(cluster.path(0, "shared"))?;
    images.iter().try_for_each(|image| -> Result { Ok(direct(image)?.write_all_at(Aligned::pattern(WRITE_BYTES, 1).bytes(), 0)?) })?;
    images.extend((0..HOSTS).map(|host| cluster.path(host, format!("shared/{host}.raw"))));

    set_protection(&mut cluster, true)?;
    let writers = images.iter().map(|image| start_write(&cluster, image, 2)).collect::<Result<Vec<_>>>()?;
    let has_paused = |host| cluster.is_in(host, "paused") && says_write_protected(&cluster, host);
    let have_paused = wait_until("all hosts pause, and say why", TIMEOUT, || (0..HOSTS).all(has_paused));
    std::thread::sleep(PAUSE);
    set_protection(&mut cluster, false)?;
    have_paused?;

    for (mut writer, image) in writers.into_iter().zip(&images) {
        ensure!(writer.wait()?.success(), "the write to {} has failed", image.display());
        expect(&direct(image)?, 0, WRITE_BYTES, 2, "a write that has waited")?;
    }
    ensure!((0..HOSTS).all(|host| cluster.members_in(host, "member") == HOSTS && !says_write_protected(&cluster, host)));
    cluster.finish()
}

fn guests_survive_an_immutable_file(cluster: Cluster, file: &Path) -> Result {
    if !WriteProtection::is_available() {
        luna_prerequisite::missing("temporary files that obey chattr +i while they are open", "set TMPDIR to a directory on ext4");
        return cluster.finish();
    }
    let mut protections = Vec::new();
    guests_only_pause(cluster, |_, is_on| {
        protections.clear();
        protections.extend(is_on.then(|| WriteProtection::begin(file)).transpose()?);
        Ok(())
    })
}

#[test]
fn an_nbd_server_refuses_writes() -> Result {
    let cluster = Cluster::with("wp-nbd", Setup { hosts: HOSTS, ..Setup::default() })?;
    let file = cluster.lun_file();
    guests_survive_an_immutable_file(cluster, &file)
}

#[test]
fn an_nbd_server_returns_with_a_read_only_export() -> Result {
    guests_only_pause(Cluster::with("wp-export", Setup { hosts: HOSTS, ..Setup::default() })?, |cluster, is_on| {
        cluster.server = None;
        cluster.set_kind(if is_on { Kind::LunaReadOnly } else { Kind::Luna });
        cluster.start_server()
    })
}

#[test]
fn a_block_device_fails_all_writes_without_saying_why() -> Result {
    let (lun, cluster) = LoopDevices::mounted("wp-eio")?;
    guests_survive_an_immutable_file(cluster, lun.file.path())
}

#[test]
fn a_block_device_is_set_read_only() -> Result {
    let (lun, cluster) = LoopDevices::mounted("wp-setro")?;
    guests_only_pause(cluster, |_, is_on| (0..HOSTS).try_for_each(|host| lun.set_read_only(host, is_on)))
}

/// A fence command may work by taking away the write access of one host.
#[test]
fn a_host_that_is_evicted_meanwhile_never_repeats_its_write() -> Result {
    let (lun, cluster) = LoopDevices::mounted("wp-fence")?;
    let image = |host| cluster.path(host, "vm.raw");
    ensure!(start_write(&cluster, &image(1), 1)?.wait()?.success());
    lun.set_read_only(1, true)?;
    let mut refused = start_write(&cluster, &image(1), 2)?;
    wait_until("the host has stopped", 2 * TIMEOUT, || cluster.is_in(1, "withdrawn"))?;
    ensure!(!says_write_protected(&cluster, 1), "the host takes its eviction for a pause");
    ensure!(start_write(&cluster, &image(0), 3)?.wait()?.success());
    lun.set_read_only(1, false)?;
    ensure!(!refused.wait()?.success(), "the write of the evicted host was confirmed");
    expect(&File::open(image(0))?, 0, WRITE_BYTES, 3, "the write of the new owner")?;
    cluster.signal(1, rustix::process::Signal::KILL)?;
    cluster.remove_mount(1)?;
    cluster.finish()
}
