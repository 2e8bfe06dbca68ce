//! The steps of the demo, as a table. Each step verifies what its title says, and returns details to print.
//!
//! Invariant: if the title of a step is not true, the step fails.

use super::args::DemoArgs;
use super::{
    attach::Disks,
    counter,
    machine::{Machine, MachineKind},
    progress::{bar, spin},
    stop,
    traffic::{self, Aligned, Traffic},
    world::{NEW_LUN, World},
};
use anyhow::{Context, Result, bail, ensure};
use luna_client::daemon;
use luna_client::size::human;
use luna_control::reply::Restarted;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use std::{
    fs::{self, File, OpenOptions},
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// Size of the LUN. It is a sparse file and needs only the space of the data written.
const LUN_BYTES: u64 = 64 << 30;
/// Size of a thin disk; larger than the LUN.
const THIN_BYTES: u64 = 1 << 40;
/// Size of a preallocated disk.
const THICK_BYTES: u64 = 16 << 20;

/// Enough new records to show that the VM is running.
const FEW_RECORDS: u64 = 20;

const MAX_REFUSED_RESTARTS: usize = 3;
const RESUMABLE_TIMEOUT: std::time::Duration = std::time::Duration::from_mins(1);

/// Time limit for moving everything to another LUN.
const MOVE: std::time::Duration = std::time::Duration::from_mins(9);

pub struct Step {
    /// What the step does and verifies.
    pub title: &'static str,
    /// Returns the text to print below the title.
    pub run: fn(&mut DemoState) -> Result<String>,
}

pub const STEPS: &[Step] = &[
    Step { title: "create a sparse file and serve it as a LUN", run: serve },
    Step { title: "create a file system on the LUN", run: mkfs },
    Step { title: "mount the LUN on every host", run: mount },
    Step { title: "create 12 disk images, spread over all hosts", run: create_disks },
    Step { title: "check that every host sees the same images and capacity", run: compare_hosts },
    Step { title: "write on one host, read on another", run: write_and_read },
    Step { title: "start background I/O on every host", run: start_traffic },
    Step { title: "boot a VM on the first host", run: boot },
    Step { title: "save the VM and restore it on the second host", run: save_and_resume },
    Step { title: "live-migrate the VM to the third host", run: live_migrate },
    Step { title: "restart the daemon under the running VM", run: restart_daemon },
    Step { title: "kill the daemon under the running VM", run: kill_daemon },
    Step { title: "snapshot the image while the VM is writing", run: snapshot },
    Step { title: "check that all acknowledged records exist, without a gap", run: check_records },
    Step { title: "corrupt the image and roll it back to the snapshot", run: break_and_roll_back },
    Step { title: "clone the snapshot twice and boot the clones on two hosts", run: run_clones },
    Step { title: "replace the LUN online, while the VM is running", run: replace_lun },
    Step { title: "check that the background I/O never failed", run: stop_traffic },
    Step { title: "check the file system online", run: check },
    Step { title: "create a second site with its own LUN", run: create_second_site },
    Step { title: "replicate the running VM to the second site", run: replicate },
    Step { title: "show the status of the volume", run: status },
    Step { title: "lose the first site: kill its VM, its hosts and its LUN", run: lose_first_site },
    Step { title: "restore the newest recovery point on the second site", run: restore },
    Step { title: "boot the VM on the second site", run: boot_on_second_site },
];

/// State shared by the steps.
#[derive(Debug)]
pub struct DemoState {
    /// The VM that migrates. Declared before `world`, so it is dropped before the mounts.
    machine: Option<Machine>,
    traffic: Option<Traffic>,
    pub kind: MachineKind,
    /// How the VMs access their images.
    vm_disks: Disks,
    /// The other disks: host number and path relative to the mount point.
    disks: Vec<(usize, String)>,
    /// Last record that the VM announced.
    announced: u64,
    /// Number of records in the snapshot.
    kept: u64,
    /// Number of records in the newest recovery point, as read on the first site.
    replicated: u64,
    pub world: World,
}

impl DemoState {
    /// Prepares the directories and chooses the kind of machine.
    pub fn new(args: &DemoArgs) -> Result<Self> {
        let world = World::new(args.dir.as_deref(), args.hosts, args.plain)?;
        let kind = MachineKind::find(&world.local(), args.no_vm);
        let vm_disks = if args.plain { Disks::Files { why: "--plain was given".into() } } else { Disks::Untried };
        Ok(Self { machine: None, traffic: None, kind, vm_disks, disks: Vec::new(), announced: 0, kept: 0, replicated: 0, world })
    }

    fn path(&self, host: usize, below: &str) -> PathBuf {
        self.world.hosts[host].dir.join(below)
    }

    /// Returns the path that a VM on `host` opens.
    fn attach(&mut self, host: usize, below: &str) -> Result<PathBuf> {
        let file = self.path(host, below);
        self.vm_disks.attach(&self.world, &file)
    }

    fn detach(&self, host: usize, below: &str) -> Result<()> {
        self.vm_disks.detach(&self.world, &self.path(host, below))
    }

    fn machine(&mut self) -> Result<&mut Machine> {
        self.machine.as_mut().context("no VM is running")
    }
}

/// Image and saved state of the VM, relative to a mount point.
const VM_DISK: &str = "vm-moving/disk.raw";
const VM_STATE: &str = "vm-moving/state";
const VM_SNAPSHOT: &str = "vm-moving/disk.raw@before";
/// The replica directory on both sites, relative to a mount point.
const REPLICA_DIR: &str = "replica/vm-moving";

fn serve(s: &mut DemoState) -> Result<String> {
    if s.world.plain {
        return Ok("skipped: plain directories".into());
    }
    s.world.serve("lun", LUN_BYTES)?;
    Ok(format!("{}, {}", s.world.lun, human(LUN_BYTES)))
}

fn mkfs(s: &mut DemoState) -> Result<String> {
    if s.world.plain {
        return Ok("skipped: plain directories".into());
    }
    s.world.luna(&["mkfs", &s.world.lun, "--label", "demo", "--slots", &s.world.hosts.len().max(4).to_string(), "--yes"])
}

fn mount(s: &mut DemoState) -> Result<String> {
    let mut report = String::new();
    for n in 0..s.world.hosts.len() {
        let begin = std::time::Instant::now();
        if !s.world.plain {
            s.world.mount(n)?;
        }
        report += &format!("{} on {} ({:.2} s)\n", s.world.hosts[n].name, s.world.hosts[n].dir.display(), begin.elapsed().as_secs_f64());
    }
    Ok(report)
}

fn create_disks(s: &mut DemoState) -> Result<String> {
    let hosts = s.world.hosts.len();
    let qcow2 = Command::new("qemu-img").arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|c| c.success());
    let progress = bar("images", 12);
    let mut thin = 0;
    let mut thick = 0;
    let mut cow = 0;
    for n in 0..12 {
        let host = n % hosts;
        let dir = format!("vm-{n:02}");
        fs::create_dir(s.path(host, &dir))?;
        let below = match n / 3 % 3 {
            1 => {
                let below = format!("{dir}/thick.raw");
                let file = new_file(&s.path(host, &below))?;
                fallocate(&file, FallocateFlags::empty(), 0, THICK_BYTES).with_context(|| format!("cannot preallocate {below}"))?;
                thick += 1;
                below
            }
            2 if qcow2 => {
                let below = format!("{dir}/disk.qcow2");
                qemu_img(&["create", "-q", "-f", "qcow2", &s.path(host, &below).display().to_string(), "40G"])?;
                cow += 1;
                below
            }
            _ => {
                let below = format!("{dir}/thin.raw");
                new_file(&s.path(host, &below))?.set_len(THIN_BYTES)?;
                thin += 1;
                below
            }
        };
        s.disks.push((host, below));
        progress.inc(1);
    }
    progress.finish_and_clear();
    let thin_size = human(THIN_BYTES);
    let thick_size = human(THICK_BYTES);
    let note = if qcow2 { "" } else { " (qcow2 images need qemu-img)" };
    Ok(format!("{thin} thin raw of {thin_size}, {thick} preallocated raw of {thick_size}, {cow} qcow2 of 40.0 GiB{note}"))
}

/// Creates a file; fails if it exists.
fn new_file(path: &Path) -> Result<File> {
    OpenOptions::new().write(true).create_new(true).open(path).with_context(|| format!("cannot create {}", path.display()))
}

fn qemu_img(args: &[&str]) -> Result<()> {
    let out = Command::new("qemu-img").args(args).output().context("cannot run qemu-img")?;
    ensure!(out.status.success(), "qemu-img {}: {}", args.join(" "), String::from_utf8_lossy(&out.stderr).trim());
    Ok(())
}

/// All files below `dir`: relative path, size and allocated bytes.
fn listing(dir: &Path) -> Result<Vec<(String, u64, u64)>> {
    let mut found = Vec::new();
    let mut todo = vec![dir.to_path_buf()];
    while let Some(d) = todo.pop() {
        for entry in fs::read_dir(&d).with_context(|| format!("cannot list {}", d.display()))? {
            let path = entry?.path();
            let meta = fs::symlink_metadata(&path)?;
            let below = path.trim_prefix(dir).display().to_string();
            if meta.is_dir() {
                todo.push(path);
            } else {
                found.push((below, meta.size(), meta.blocks() * 512));
            }
        }
    }
    found.sort();
    Ok(found)
}

fn compare_hosts(s: &mut DemoState) -> Result<String> {
    let first = listing(&s.world.hosts[0].dir)?;
    let space = |dir: &Path| statvfs(dir).map(|v| v.f_blocks * v.f_frsize);
    let total = space(&s.world.hosts[0].dir)?;
    for host in &s.world.hosts[1..] {
        let theirs = listing(&host.dir)?;
        if let Some((mine, other)) = first.iter().zip(&theirs).find(|(a, b)| a != b) {
            bail!("{} shows {other:?} where {} shows {mine:?}", host.name, s.world.hosts[0].name);
        }
        ensure!(first.len() == theirs.len(), "{} shows {} files, {} shows {}", host.name, theirs.len(), s.world.hosts[0].name, first.len());
        ensure!(s.world.plain || space(&host.dir)? == total, "{} sees a different volume size", host.name);
    }
    ensure!(first.len() >= 12, "only {} of 12 images exist", first.len());
    let size: u64 = first.iter().map(|f| f.1).sum();
    let taken: u64 = first.iter().map(|f| f.2).sum();
    Ok(format!("{} images with a total size of {} on a volume of {}; {} allocated", first.len(), human(size), human(total), human(taken)))
}

fn write_and_read(s: &mut DemoState) -> Result<String> {
    const CHUNK: usize = 1 << 20;
    const CHUNKS: u64 = 8;
    let disk = &s.disks[0].1;
    let hosts = s.world.hosts.len();
    let progress = bar("MiB", CHUNKS * hosts as u64);
    let mut wrote = Aligned::new(CHUNK);
    let mut read = Aligned::new(CHUNK);
    for writer in 0..hosts {
        let reader = (writer + 1) % hosts;
        // write with O_DIRECT, as QEMU does; read on the other host with and without it
        let out = OpenOptions::new().write(true).custom_flags(libc::O_DIRECT).open(s.path(writer, disk))?;
        let direct = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(s.path(reader, disk))?;
        let buffered = File::open(s.path(reader, disk))?;
        for chunk in 0..CHUNKS {
            let offset = (chunk << 30) + ((writer as u64) << 20);
            traffic::pattern(wrote.bytes_mut(), 99, chunk, writer as u64);
            out.write_all_at(wrote.bytes(), offset)?;
            let from = if chunk % 2 == 0 { &direct } else { &buffered };
            from.read_exact_at(read.bytes_mut(), offset)?;
            let w = &s.world.hosts[writer].name;
            let r = &s.world.hosts[reader].name;
            ensure!(wrote.bytes() == read.bytes(), "{disk}, offset {offset}: {r} did not read the data that {w} wrote");
            progress.inc(1);
        }
    }
    progress.finish_and_clear();
    Ok(format!("{CHUNKS} MiB written on each host, and read back on the next host after every write"))
}

fn start_traffic(s: &mut DemoState) -> Result<String> {
    let hosts = &s.world.hosts;
    let raw = |host: usize| s.disks.iter().find(|(h, d)| *h == host && d.ends_with(".raw") && *d != s.disks[0].1);
    let disks = (0..hosts.len()).filter_map(|h| raw(h).map(|(_, d)| (hosts[h].name.clone(), hosts[h].dir.join(d)))).collect::<Vec<_>>();
    let n = disks.len();
    s.traffic = Some(Traffic::start(disks));
    Ok(format!("{n} threads, each writing and verifying {} at a time", human(traffic::UNIT as u64)))
}

fn boot(s: &mut DemoState) -> Result<String> {
    let file = s.path(0, VM_DISK);
    let bytes = (counter::MAX + 1) * counter::BLOCK as u64;
    fs::create_dir(s.path(0, "vm-moving"))?;
    new_file(&file)?.set_len(bytes)?;
    let disk = s.attach(0, VM_DISK)?;
    let mut machine = s.kind.boot(&s.world.hosts[0].name, &disk, 0)?;
    s.announced = spin("booting", || machine.wait_for(100))?;
    s.machine = Some(machine);
    let taken = fs::metadata(&file)?.blocks() * 512;
    ensure!(taken < bytes, "{VM_DISK} is not sparse: {} allocated", human(taken));
    let host = &s.world.hosts[0].name;
    let source = s.vm_disks.source(&disk);
    let way = s.vm_disks.explain();
    let size = human(bytes);
    let taken = human(taken);
    let records = s.announced;
    Ok(format!("on {host}{source}; {records} records written; the sparse image {VM_DISK} has {taken} of {size} allocated\n{way}"))
}

fn save_and_resume(s: &mut DemoState) -> Result<String> {
    let machine = s.machine.take().context("no VM is running")?;
    let state = s.path(0, VM_STATE);
    let resumed_state = s.path(1, VM_STATE);
    let last = spin("saving", || machine.save(&state))?;
    let size = fs::metadata(&resumed_state).context("the second host does not see the saved state")?.len();
    s.detach(0, VM_DISK)?;
    let disk = s.attach(1, VM_DISK)?;
    let mut machine = spin("resuming", || s.kind.resume(&s.world.hosts[1].name, &disk, &resumed_state))?;
    let now = spin("writing", || machine.wait_for(last + 100))?;
    fs::remove_file(&resumed_state)?;
    s.machine = Some(machine);
    s.announced = now;
    let a = &s.world.hosts[0].name;
    let b = &s.world.hosts[1].name;
    let source = s.vm_disks.source(&disk);
    Ok(format!("saved on {a} after record {last} ({} on the LUN), resumed on {b}{source}, now at record {now}", human(size)))
}

fn live_migrate(s: &mut DemoState) -> Result<String> {
    let before = s.machine()?.announced()?;
    let machine = s.machine.take().context("no VM is running")?;
    let file = s.path(2, VM_DISK);
    // A later step migrates the VM from this device to the image file, which any lock would keep QEMU from opening.
    let disk = s.vm_disks.attach_locked(&s.world, &file, "none")?;
    let (mut machine, last) = spin("migrating", || s.kind.migrate(machine, &s.world.hosts[2].name, &disk))?;
    s.detach(1, VM_DISK)?;
    let now = spin("writing", || machine.wait_for(last.max(before) + 100))?;
    s.machine = Some(machine);
    s.announced = now;
    let b = &s.world.hosts[1].name;
    let c = &s.world.hosts[2].name;
    let mut report = format!("left {b} after record {last}, now at record {now} on {c}{}", s.vm_disks.source(&disk));
    if s.vm_disks.are_attached() {
        report += "\nthe image was attached on both hosts only during the migration, because QEMU's device locks are local to a host";
        report += "\nthe second device has a different name because the demo hosts share a kernel; real hosts use the same name";
    }
    Ok(report)
}

fn restart_daemon(s: &mut DemoState) -> Result<String> {
    if s.world.plain {
        return Ok("skipped: plain directories".into());
    }
    let restart = || s.world.luna(&["restart", "--json", &s.world.hosts[2].dir.display().to_string()]);
    // An overloaded host refuses, rather than pause its VMs for long.
    let is_refusal = |result: &Result<String>| result.as_ref().is_err_and(|error| error.to_string().contains("try again"));
    let reply = std::iter::repeat_with(restart).take(MAX_REFUSED_RESTARTS).find(|result| !is_refusal(result)).unwrap_or_else(restart)?;
    let Restarted { pause_ms, .. } = serde_json::from_str(&reply).context("cannot parse the output of luna restart")?;
    let before = s.machine()?.announced()?;
    s.announced = spin("writing", || s.machine()?.wait_for(before + FEW_RECORDS))?;
    Ok(format!(
        "{} has a new daemon, as after an upgrade; I/O paused for {pause_ms} ms, and the VM is at record {}",
        s.world.hosts[2].name, s.announced
    ))
}

fn kill_daemon(s: &mut DemoState) -> Result<String> {
    if s.world.plain {
        return Ok("skipped: plain directories".into());
    }
    let dir = s.world.hosts[2].dir.clone();
    if daemon::status(&dir)?.resume.is_none() {
        return Ok("skipped: this needs Linux 6.9 or later".into());
    }
    let mut report = String::new();
    if s.vm_disks.are_attached() {
        move_to_image_file(s)?;
        report += "the VM has first migrated from the device to the image file, because an attached image would not survive\n";
    }
    spin("waiting until the mount can resume", || wait_until_resumable(&dir))?;
    let victim = daemon::daemon(&dir).context("the daemon is not running")?;
    victim.crash();
    let before = s.machine()?.announced()?;
    s.announced = spin("waiting for a new daemon", || s.machine()?.wait_for(before + FEW_RECORDS))?;
    let last = daemon::status(&dir)?.fields.resume.and_then(|resume| resume.last).context("the daemon was not replaced")?;
    Ok(format!(
        "{report}{} was recovered and has resumed; I/O paused for {} ms, and the VM is at record {}",
        s.world.hosts[2].name, last.pause_ms, s.announced
    ))
}

/// Migrates the VM within the third host, from its device to its image file.
fn move_to_image_file(s: &mut DemoState) -> Result<()> {
    let machine = s.machine.take().context("no VM is running")?;
    let name = format!("{}-file", s.world.hosts[2].name);
    let (mut machine, last) = spin("migrating", || s.kind.migrate(machine, &name, &s.path(2, VM_DISK)))?;
    s.detach(2, VM_DISK)?;
    s.announced = spin("writing", || machine.wait_for(last + FEW_RECORDS))?;
    s.machine = Some(machine);
    Ok(())
}

/// A daemon that has just been restarted needs a moment before it can survive a crash.
fn wait_until_resumable(dir: &Path) -> Result<()> {
    let begin = std::time::Instant::now();
    while let Some(obstacle) = daemon::status(dir)?.fields.resume.and_then(|resume| resume.obstacle) {
        ensure!(begin.elapsed() < RESUMABLE_TIMEOUT, "the VM would not survive: {obstacle}");
        stop::check()?;
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    Ok(())
}

fn check_records(s: &mut DemoState) -> Result<String> {
    let machine = s.machine.take().context("no VM is running")?;
    let last = spin("shutting down", || machine.quit())?.max(s.announced);
    let mut found = 0;
    for host in &s.world.hosts {
        let records = counter::check(&host.dir.join(VM_DISK), last).with_context(|| format!("on {}", host.name))?;
        ensure!(records >= last, "{} sees {records} records of {last}", host.name);
        found = records;
    }
    Ok(format!("acknowledged: 1 to {last}; found on every host: 1 to {found}"))
}

fn snapshot(s: &mut DemoState) -> Result<String> {
    if s.world.plain {
        return Ok("skipped: plain directories".into());
    }
    let path = |below| s.path(0, below).display().to_string();
    let reported = s.machine.as_ref().context("no VM is running")?.announced()?;
    let begin = std::time::Instant::now();
    s.world.luna(&["snapshot", &path(VM_DISK), "--name", "before"])?;
    let took = begin.elapsed().as_millis();
    let kept = counter::check(&s.path(1, VM_SNAPSHOT), reported).context("in the snapshot")?;
    s.announced = spin("writing", || s.machine()?.wait_for(kept + 100))?;
    s.kept = kept;
    let here = &s.world.hosts[0].name;
    let there = &s.world.hosts[2].name;
    Ok(format!("taken on {here} in {took} ms with the VM on {there}; it holds records 1 to {kept}, and the VM is at {}", s.announced))
}

fn break_and_roll_back(s: &mut DemoState) -> Result<String> {
    if s.world.plain {
        return Ok("skipped: plain directories".into());
    }
    let disk = s.path(2, VM_DISK);
    File::options().write(true).open(&disk)?.write_all_at(&b"broken! ".repeat(1 << 17), 0)?;
    let broken = counter::check(&disk, s.kept).err().context("the corruption was not detected")?;
    let path = |below| s.path(1, below).display().to_string();
    let rollback = ["rollback", &path(VM_DISK), &path(VM_SNAPSHOT)];
    let mut report = format!("corrupted: {broken}\n");
    if s.vm_disks.are_attached() {
        // A fresh lock would refuse the rollback even after the device is closed.
        let device = File::open(s.vm_disks.attach_locked(&s.world, &disk, "none")?)?;
        let refusal = s.world.luna(&rollback).err().context("an image was rolled back while its device was open")?;
        ensure!(refusal.to_string().contains("in use"), refusal);
        drop(device);
        report += &format!("the rollback is refused while {} has the image's device open, so the demo closed it\n", s.world.hosts[2].name);
    }
    let begin = std::time::Instant::now();
    s.world.luna(&rollback)?;
    let took = begin.elapsed().as_millis();
    for host in &s.world.hosts {
        let records = counter::check(&host.dir.join(VM_DISK), s.kept).with_context(|| format!("on {}", host.name))?;
        ensure!(records == s.kept, "{} sees {records} records after the rollback, not {}", host.name, s.kept);
    }
    Ok(format!("{report}rolled back in {took} ms; found on every host: 1 to {}", s.kept))
}

fn run_clones(s: &mut DemoState) -> Result<String> {
    if s.world.plain {
        return Ok("skipped: plain directories".into());
    }
    const CLONES: [&str; 2] = ["vm-moving/clone-1.raw", "vm-moving/clone-2.raw"];
    let path = |below| s.path(2, below).display().to_string();
    let begin = std::time::Instant::now();
    s.world.luna(&["clone", &path(VM_SNAPSHOT), &path(CLONES[0]), &path(CLONES[1])])?;
    let took = begin.elapsed().as_millis();
    let mut machines = Vec::new();
    let mut report = String::new();
    for (n, clone) in CLONES.iter().enumerate() {
        let disk = s.attach(n, clone)?;
        machines.push((s.kind.boot(&s.world.hosts[n].name, &disk, s.kept)?, s.vm_disks.source(&disk)));
    }
    for (n, (mut machine, source)) in machines.into_iter().enumerate() {
        let past = s.kept + 50 * (n as u64 + 1);
        spin("booting", || machine.wait_for(past))?;
        let last = machine.quit()?;
        s.detach(n, CLONES[n])?;
        // read it on another host
        let found = counter::check(&s.path(2, CLONES[n]), last)?;
        report += &format!("\n{}{source}: inherited records 1 to {}, wrote its own up to {found}", s.world.hosts[n].name, s.kept);
    }
    let left = counter::check(&s.path(0, VM_DISK), s.kept)?;
    ensure!(left == s.kept, "the clones modified the original image, which now has {left} records");
    Ok(format!("cloned in {took} ms{report}"))
}

fn replace_lun(s: &mut DemoState) -> Result<String> {
    if s.world.plain {
        return Ok("skipped: plain directories".into());
    }
    let disk = s.attach(2, VM_DISK)?;
    let mut machine = s.kind.boot(&s.world.hosts[2].name, &disk, s.kept)?;
    let before = spin("booting", || machine.wait_for(s.kept + 100))?;
    let old = s.world.lun.clone();
    let dir = s.path(0, "").display().to_string();
    let begin = std::time::Instant::now();
    s.world.serve(NEW_LUN, LUN_BYTES)?;
    s.world.luna(&["volume", "replace", "--background", &dir, &old, &s.world.lun])?;
    let progress = bar("moving", 1000);
    loop {
        let status: serde_json::Value = serde_json::from_str(&s.world.luna(&["volume", "status", "--json", &dir])?)?;
        if status["moving"] == false {
            ensure!(status["luns"].as_array().is_some_and(|luns| luns.len() == 1), "the old LUN is still in use: {status}");
            break;
        }
        progress.set_position(status["done_permille"].as_u64().unwrap_or_default());
        ensure!(begin.elapsed() < MOVE, "the move to the new LUN did not finish within {} s", MOVE.as_secs());
        std::thread::sleep(std::time::Duration::from_millis(200));
    }
    progress.finish_and_clear();
    let took = begin.elapsed().as_secs_f64();
    let during = machine.announced()?;
    s.world.remove_first_lun();
    let last = spin("writing", || machine.wait_for(during + 100))?;
    s.machine = Some(machine);
    for host in &s.world.hosts {
        counter::check_running(&host.dir.join(VM_DISK), last).with_context(|| format!("on {}", host.name))?;
    }
    let wrote = during.saturating_sub(before);
    Ok(format!(
        "moved in {took:.1} s; the VM wrote {wrote} records meanwhile, and kept running without the old LUN; found on every host: 1 to {last}"
    ))
}

fn stop_traffic(s: &mut DemoState) -> Result<String> {
    let traffic = s.traffic.take().context("no background I/O was running")?;
    let summary = traffic.stop()?;
    ensure!(summary.blocks > 0, "no block was written");
    let bytes = human(summary.blocks * traffic::UNIT as u64);
    Ok(format!("{bytes} written and verified; the slowest write and read-back took {} ms", summary.longest.as_millis()))
}

fn status(s: &mut DemoState) -> Result<String> {
    if s.world.plain {
        return Ok("skipped: plain directories".into());
    }
    s.world.luna(&["status", &s.world.hosts[0].dir.display().to_string()])
}

fn check(s: &mut DemoState) -> Result<String> {
    if s.world.plain {
        return Ok("skipped: plain directories".into());
    }
    let (code, out, err) = s.world.luna_code(&["fsck", "-n", &s.world.hosts[0].dir.display().to_string()])?;
    ensure!(code == 0, "fsck -n exited with status {code}: {}", err.lines().chain(out.lines()).next().unwrap_or("no message"));
    // The lines before the summary only note that hosts have the volume mounted.
    Ok(out.lines().last().unwrap_or_default().to_owned())
}

fn create_second_site(s: &mut DemoState) -> Result<String> {
    if s.world.plain {
        return Ok("skipped: plain directories".into());
    }
    let lun = s.world.create_second_site(LUN_BYTES)?;
    Ok(format!("{lun}, mounted by the host {} on {}", s.world.remote.name, s.world.remote.dir.display()))
}

fn replicate(s: &mut DemoState) -> Result<String> {
    if s.world.plain {
        return Ok("skipped: plain directories".into());
    }
    let first_copy = send_recovery_point(s)?;
    write_more_records(s)?;
    let changes = send_recovery_point(s)?;
    Ok(format!("first copy: {first_copy}\nonly the changes: {changes}"))
}

/// Waits until the VM has written records that the newest recovery point does not have.
fn write_more_records(s: &mut DemoState) -> Result<()> {
    let past = s.replicated + FEW_RECORDS;
    s.announced = spin("writing", || s.machine()?.wait_for(past))?;
    Ok(())
}

/// Runs `luna send` once. A pipe takes the place of ssh.
fn send_recovery_point(s: &mut DemoState) -> Result<String> {
    let acknowledged = s.machine()?.announced()?;
    let image = s.path(2, VM_DISK).display().to_string();
    let source_dir = s.path(2, REPLICA_DIR).display().to_string();
    let target_dir = s.world.remote.dir.join(REPLICA_DIR).display().to_string();
    let receiver = format!("{} receive", luna_client::paste::path(&std::env::current_exe()?));
    let out = s.world.luna(&["send", &image, "--dir", &source_dir, "--to", &target_dir, "--via", &receiver, "--json"])?;
    let round: serde_json::Value = serde_json::from_str(&out).context("cannot parse the output of luna send")?;
    let point = round["recovery_point"].as_str().context("luna send named no recovery point")?;
    let sent_bytes = round["sent_bytes"].as_u64().context("luna send did not say how much it sent")?;
    let snapshot = Path::new(&source_dir).join(format!("disk.raw@{point}"));
    s.replicated = counter::check(&snapshot, acknowledged).context("in the recovery point")?;
    Ok(format!("{} sent; recovery point {point} holds records 1 to {}", human(sent_bytes), s.replicated))
}

fn lose_first_site(s: &mut DemoState) -> Result<String> {
    if s.world.plain {
        return Ok("skipped: plain directories".into());
    }
    write_more_records(s)?;
    // Dropping the VM kills it.
    s.machine = None;
    s.world.lose_first_site()?;
    ensure!(s.world.hosts.iter().all(|host| !host.dir.join(VM_DISK).exists()), "the image is still accessible on the first site");
    Ok(format!("the VM had reached record {}; the records after {} were not replicated", s.announced, s.replicated))
}

fn restore(s: &mut DemoState) -> Result<String> {
    if s.world.plain {
        return Ok("skipped: plain directories".into());
    }
    let remote = &s.world.remote;
    let begin = std::time::Instant::now();
    s.world.luna(&["replica", "failover", &remote.dir.join(REPLICA_DIR).display().to_string()])?;
    let took = begin.elapsed().as_millis();
    let records = counter::check(&remote.dir.join(VM_DISK), s.replicated).context("in the restored image")?;
    ensure!(records == s.replicated, "the restored image has {records} records, but the recovery point had {}", s.replicated);
    Ok(format!("restored in {took} ms; {VM_DISK} holds exactly the records of the recovery point: 1 to {records}"))
}

fn boot_on_second_site(s: &mut DemoState) -> Result<String> {
    if s.world.plain {
        return Ok("skipped: plain directories".into());
    }
    let file = s.world.remote.dir.join(VM_DISK);
    let disk = s.vm_disks.attach(&s.world, &file)?;
    let mut machine = s.kind.boot(&s.world.remote.name, &disk, s.replicated)?;
    spin("booting", || machine.wait_for(s.replicated + FEW_RECORDS))?;
    let last = spin("shutting down", || machine.quit())?;
    s.vm_disks.detach(&s.world, &file)?;
    let found = counter::check(&file, last)?;
    let source = s.vm_disks.source(&disk);
    Ok(format!("on {}{source}; the VM continued after record {}; found: 1 to {found}", s.world.remote.name, s.replicated))
}
