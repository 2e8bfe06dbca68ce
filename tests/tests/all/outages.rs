//! Hosts that lose their only link, which carries both NBD and the cluster traffic. All settings have their defaults.

use anyhow::ensure;
use luna_tests::io::{Aligned, direct, expect};
use luna_tests::posix::{Mode, file_lock, file_lock_wait};
use luna_tests::{Cluster, Result, Setup, load::HostPrograms, luna_bin, net::Net, tool, wait_until};
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;

const HOSTS: usize = 3;
const IMAGE_BLOCKS: u64 = 256;
const EVICTED_FOR_A_WAITER: &str = "no heartbeat for longer than the lease, and others wait";

struct Site {
    cluster: Cluster,
    server: Child,
    net: Net,
    storage: tempfile::TempDir,
}

impl Site {
    /// The target has the last namespace.
    fn new(name: &str) -> Result<Self> {
        Self::with_size(name, 8 << 30)
    }

    fn with_size(name: &str, lun_bytes: u64) -> Result<Self> {
        let net = Net::new(HOSTS + 1)?;
        let storage = tempfile::tempdir()?;
        let lun = storage.path().join("lun.img");
        File::create(&lun)?.set_len(lun_bytes)?;
        tool(&luna_bin().to_string_lossy(), &["mkfs", &lun.to_string_lossy(), "--slots", "4", "--yes"])?;
        let mut serve = Command::new("nsenter");
        serve.arg(format!("--net=/run/netns/{}", net.namespaces[HOSTS])).arg(luna_bin()).arg("serve").arg(&lun);
        let server = serve.args(["--listen", "10.77.0.4:10809", "--allow", "10.77.0.0/24", "--export", "lun"]).spawn()?;
        let is_listening =
            || fs::read_to_string(format!("/proc/{}/net/tcp", server.id())).is_ok_and(|sockets| sockets.contains("4D0A:2A39"));
        wait_until("the server listens", Duration::from_mins(1), is_listening)?;
        let devices = vec!["nbd://10.77.0.4/lun".to_owned(); HOSTS];
        let cluster =
            Cluster::with(name, Setup { devices, namespaces: net.namespaces.clone(), listen: "10.77.0.{}:7700", ..Setup::default() })?;
        let is_connected = |host| cluster.ask_status(host).is_ok_and(|status| status.members.iter().all(|m| m.link_down_ms == Some(0)));
        wait_until("the hosts are connected", Duration::from_mins(1), || (0..HOSTS).all(is_connected))?;
        Ok(Self { cluster, server, net, storage })
    }

    /// Cuts these hosts off together, and reconnects each after its further number of seconds. Starting a process can block while this
    /// one has files open on a paused mount, so a single shell does it all.
    fn outage(&self, hosts: &[(usize, u64)]) -> Result {
        let cuts = hosts.iter().map(|(host, _)| self.net.cut_command(*host));
        let returns = hosts.iter().map(|(host, seconds)| format!("sleep {seconds}; {}", self.net.heal_command(*host)));
        let script = cuts.chain(returns).collect::<Vec<_>>().join("; ");
        ensure!(Command::new("sh").args(["-ec", &script]).status()?.success(), "{script}");
        Ok(())
    }

    /// Each host has a guest that overwrites, flushes and verifies its own image during `fault` and after it.
    fn with_guests(&self, fault: impl FnOnce() -> Result) -> Result {
        let images = (0..HOSTS).map(|host| direct(&self.cluster.path(host, format!("{host}.raw")))).collect::<Result<Vec<_>>>()?;
        images.iter().try_for_each(|image| image.write_all_at(Aligned::pattern(4096 * IMAGE_BLOCKS as usize, 0).bytes(), 0))?;
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let rescue = self.cluster.rescue();
            let guests: Vec<_> = images.iter().map(|image| scope.spawn(|| guest(image, &is_over))).collect();
            sleep(Duration::from_secs(3));
            fault()?;
            is_over.store(true, Ordering::SeqCst);
            guests.into_iter().try_for_each(|guest| guest.join().expect("no panic"))?;
            rescue.disarm();
            Ok(())
        })
    }

    fn cut_power(&self, host: usize) -> Result {
        self.net.cut(host)?;
        self.cluster.signal(host, Signal::KILL)
    }

    fn finish(mut self, eviction: Option<&str>) -> Result {
        self.cluster.umount_all()?;
        self.server.kill()?;
        self.server.wait()?;
        let lun = self.storage.path().join("lun.img").display().to_string();
        let events = self.cluster.luna(&["events", &lun])?.ok("events")?.out;
        ensure!(eviction.map_or(!events.contains("evicted"), |reason| events.contains(reason)), "{events}");
        self.cluster.luna(&["fsck", "-n", &lun])?.ok("fsck")?;
        self.cluster.discard();
        Ok(self.storage.close()?)
    }
}

fn guest(image: &File, is_over: &AtomicBool) -> Result {
    for round in 1.. {
        let is_last = is_over.load(Ordering::SeqCst);
        let offset = round % IMAGE_BLOCKS * 4096;
        image.write_all_at(Aligned::pattern(4096, round).bytes(), offset)?;
        if round % 8 == 0 || is_last {
            image.sync_data()?;
        }
        expect(image, offset, 4096, round, "the guest's last write")?;
        if is_last {
            break;
        }
        sleep(Duration::from_millis(20));
    }
    Ok(())
}

#[test]
fn a_guest_survives_eight_seconds_while_other_hosts_wait_for_its_host() -> Result {
    let site = Site::new("out-busy")?;
    let programs = HostPrograms::new(&site.cluster)?;
    // After 3 to 4 s, only one end has given up the connection, and resets it when the link returns.
    for outage in [(2, 8), (0, 8), (1, 3), (1, 4)] {
        site.with_guests(|| programs.during(|| site.outage(&[outage])))?;
    }
    site.finish(None)
}

/// The maintenance of the remaining host does not count as waiting.
#[test]
fn a_guest_survives_a_minute_while_no_host_needs_its_own() -> Result {
    let site = Site::new("out-idle")?;
    let status = site.cluster.luna(&["status", &site.cluster.hosts[0].dir.to_string_lossy()])?.out;
    site.with_guests(|| site.outage(&[(0, 60), (2, 0)]))?;
    ensure!(status.contains("this host survives 8 s without any link, or 71 s while no other host waits for it\n"), "{status}");
    site.finish(None)
}

#[test]
fn busy_hosts_return_from_a_common_outage_at_different_times() -> Result {
    let site = Site::new("out-all")?;
    let programs = HostPrograms::new(&site.cluster)?;
    site.with_guests(|| programs.during(|| site.outage(&[(1, 10), (0, 20), (2, 20)])))?;
    site.finish(None)
}

/// Starts a paused VM, whose monitor runs `command` once the disk is attached.
fn start_vm(image: &Path, command: &str) -> Result<Child> {
    let mut qemu = Command::new("qemu-system-x86_64");
    qemu.args(["-nodefaults", "-display", "none", "-m", "16", "-S", "-monitor", "stdio", "-drive"]);
    qemu.arg(format!("file={},format=raw,if=virtio,cache=none", image.display()));
    let vm = qemu.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    // A VM that was refused may have exited already.
    let _ = writeln!(vm.stdin.as_ref().expect("a pipe"), "{command}");
    Ok(vm)
}

/// The images are idle and have been read elsewhere, so only QEMU's own locks stand in the way. Their masters differ.
#[test]
fn the_vms_of_a_host_without_power_start_elsewhere_at_the_first_attempt() -> Result {
    let site = Site::new("out-vm")?;
    let image = |host, vm| site.cluster.path(host, format!("{vm}.raw"));
    let mut old_vms = Vec::new();
    for vm in 0..6 {
        let file = File::create(image(2, vm))?;
        file.set_len(1 << 20)?;
        file.sync_all()?;
        let mut old = start_vm(&image(2, vm), "info status")?;
        let mut replies = BufReader::new(old.stdout.as_mut().expect("a pipe")).lines().map_while(std::io::Result::ok);
        ensure!(replies.any(|line| line.contains("VM status")), "a VM did not start");
        old_vms.push(old);
    }
    for vm in 0..6 {
        let refused = start_vm(&image(0, vm), "quit")?.wait_with_output()?;
        ensure!(String::from_utf8_lossy(&refused.stderr).contains("Failed to get"), "{refused:?}");
    }
    site.cut_power(2)?;
    let new_vms: Vec<_> = (0..6).map(|vm| start_vm(&image(0, vm), "quit")).collect();
    for vm in new_vms {
        let output = vm?.wait_with_output()?;
        ensure!(output.status.success(), "{output:?}");
    }
    for mut vm in old_vms {
        vm.kill()?;
        vm.wait()?;
    }
    site.cluster.remove_mount(2)?;
    site.finish(Some(EVICTED_FOR_A_WAITER))
}

#[test]
fn a_process_that_was_already_waiting_for_a_file_lock_counts() -> Result {
    let site = Site::new("out-lock")?;
    let holder = direct(&site.cluster.path(2, "lock"))?;
    let standby = direct(&site.cluster.path(0, "lock"))?;
    ensure!(file_lock(&holder, Mode::Exclusive, (0, 1))?);
    std::thread::scope(|scope| -> Result {
        let waiter = scope.spawn(|| file_lock_wait(&standby, Mode::Exclusive, (0, 1)));
        sleep(Duration::from_secs(2));
        site.cut_power(2)?;
        Ok(waiter.join().expect("no panic")?)
    })?;
    drop((holder, standby));
    site.cluster.remove_mount(2)?;
    site.finish(Some(EVICTED_FOR_A_WAITER))
}

#[test]
fn a_queued_snapshot_schedule_does_not_count() -> Result {
    let site = Site::new("out-own")?;
    fs::create_dir(site.cluster.path(0, "vm"))?;
    File::create(site.cluster.path(0, "vm/disk.raw"))?.set_len(1 << 20)?;
    let holder = direct(&site.cluster.path(2, "vm/.luna-snapshot.lock"))?;
    ensure!(file_lock(&holder, Mode::Exclusive, (0, 1))?);
    let mut command = Command::new(luna_bin());
    let mut queued = command.arg("snapshot").arg(site.cluster.path(0, "vm")).args(["--name", "auto", "--keep", "hourly=1"]).spawn()?;
    sleep(Duration::from_secs(3));
    site.outage(&[(2, 20)])?;
    let has_waited = queued.try_wait()?.is_none();
    drop(holder);
    ensure!(queued.wait()?.success() && has_waited);
    site.finish(None)
}

#[test]
fn a_standby_does_not_count_whatever_its_process_is_called() -> Result {
    let site = Site::new("out-standby")?;
    fs::create_dir(site.cluster.path(0, ".luna-protect"))?;
    let mut holders = Vec::new();
    let mut standbys = Vec::new();
    for name in [".service.lock", ".preferred.lock", ".luna-protect/backup-0123456789abcdef.lock"] {
        let holder = direct(&site.cluster.path(2, name))?;
        ensure!(file_lock(&holder, Mode::Exclusive, (0, 1))?);
        holders.push(holder);
        standbys.push(Command::new("flock").arg("0").stdin(File::open(site.cluster.path(0, name))?).spawn()?);
    }
    site.outage(&[(2, 20)])?;
    drop(holders);
    for mut standby in standbys {
        ensure!(standby.wait()?.success());
    }
    site.finish(None)
}

#[test]
fn a_command_that_says_so_counts_at_the_lock_of_a_service() -> Result {
    let site = Site::new("out-urgent")?;
    let holder = direct(&site.cluster.path(2, ".send.lock"))?;
    ensure!(file_lock(&holder, Mode::Exclusive, (0, 1))?);
    let waiter = File::options().write(true).custom_flags(libc::O_DSYNC).open(site.cluster.path(0, ".send.lock"))?;
    site.cut_power(2)?;
    file_lock_wait(&waiter, Mode::Exclusive, (0, 1))?;
    drop((holder, waiter));
    site.cluster.remove_mount(2)?;
    site.finish(Some(EVICTED_FOR_A_WAITER))
}

#[test]
fn attaching_the_image_of_a_host_without_power_counts() -> Result {
    for mode in ["exclusive", "read"] {
        let site = Site::new("out-attach")?;
        let image = site.cluster.path(0, "vm.raw").display().to_string();
        direct(image.as_ref())?.write_all_at(Aligned::pattern(1 << 20, 0).bytes(), 0)?;
        let holder = direct(&site.cluster.path(2, "vm.raw"))?;
        ensure!(file_lock(&holder, Mode::Shared, (101, 1))? && file_lock(&holder, Mode::Shared, (201, 1))?);
        let attach = || site.cluster.luna(&["attach", "--lock", mode, &image]);
        ensure!(attach()?.code != 0, "the image of a running VM was attached");
        site.cut_power(2)?;
        attach()?.ok("attach")?;
        site.cluster.luna(&["detach", &image])?.ok("detach")?;
        drop(holder);
        site.cluster.remove_mount(2)?;
        site.finish(Some(EVICTED_FOR_A_WAITER))?;
    }
    Ok(())
}

/// A host that frees blocks takes their allocation group, here the one in which the guest of another host has been allocating.
#[test]
fn a_guest_allocates_elsewhere_instead_of_waiting_for_the_group_of_a_silent_host() -> Result {
    const CHUNK_BYTES: usize = 4 << 20;
    let site = Site::with_size("out-group", 32 << 30)?;
    let image = direct(&site.cluster.path(0, "vm.raw"))?;
    image.set_len(1 << 30)?;
    let allocate = |chunk: u64| image.write_all_at(Aligned::pattern(CHUNK_BYTES, chunk).bytes(), chunk * CHUNK_BYTES as u64);
    allocate(0)?;
    direct(&site.cluster.path(0, "neighbor"))?.write_all_at(Aligned::pattern(CHUNK_BYTES, 0).bytes(), 0)?;
    image.sync_all()?;
    File::create(site.cluster.path(2, "neighbor"))?.sync_all()?;
    // After this time, a host tries the groups again that it has lost.
    sleep(Duration::from_secs(22));
    site.net.cut(2)?;
    (1..8).try_for_each(allocate)?;
    image.sync_data()?;
    sleep(Duration::from_secs(16));
    site.net.heal(2)?;
    ensure!(site.cluster.members_in(0, "member") == HOSTS, "the silent host was evicted");
    (0..8).try_for_each(|chunk| expect(&image, chunk * CHUNK_BYTES as u64, CHUNK_BYTES, chunk, "the image"))?;
    drop(image);
    wait_until("the host is back", Duration::from_mins(1), || site.cluster.is_in(2, "member"))?;
    site.finish(None)
}

#[test]
fn a_short_soak_with_tolerable_faults_evicts_no_host() -> Result {
    let output = Command::new(env!("CARGO_BIN_EXE_luna-soak")).args(["--short", "--availability"]).stderr(Stdio::inherit()).output()?;
    let report = String::from_utf8_lossy(&output.stdout);
    println!("{report}");
    ensure!(output.status.success() && report.trim_end().ends_with("soak: held"), "{}", output.status);
    Ok(())
}

#[test]
fn a_guest_counts_if_a_host_without_power_has_all_the_free_groups() -> Result {
    let site = Site::with_size("out-groups", 200 << 30)?;
    // Any host could free a retained image, and would then have its groups.
    site.cluster.luna(&["tune", &site.cluster.hosts[2].dir.to_string_lossy(), "undelete=off"])?.ok("tune")?;
    let image = direct(&site.cluster.path(0, "vm.raw"))?;
    image.set_len(1 << 30)?;
    image.sync_all()?;
    let free_bytes = || rustix::fs::statvfs(&site.cluster.hosts[2].dir).map_or(0, |space| space.f_bavail * space.f_frsize);
    let filled_bytes = free_bytes() - (256 << 20);
    let filler = direct(&site.cluster.path(2, "filler"))?;
    rustix::fs::fallocate(&filler, rustix::fs::FallocateFlags::empty(), 0, filled_bytes)?;
    filler.set_len(0)?;
    filler.sync_all()?;
    drop(filler);
    wait_until("the space is free", Duration::from_mins(2), || free_bytes() > filled_bytes)?;
    // The other hosts learn of the free groups in this time.
    sleep(Duration::from_secs(8));
    site.cut_power(2)?;
    rustix::fs::fallocate(&image, rustix::fs::FallocateFlags::empty(), 0, 1 << 30)?;
    drop(image);
    site.cluster.remove_mount(2)?;
    site.finish(Some(EVICTED_FOR_A_WAITER))
}
