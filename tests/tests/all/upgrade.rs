//! Two versions on one LUN: hosts are upgraded one by one, and downgraded again, while all of them work.
//!
//! The other version is the release named in `tests/previous-release`. `tests/earlier.sh` builds it.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, load::SyncedSteps, luna_bin, tool, wait_until};
use serde_json::{Value, json};
use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

const HOSTS: usize = 3;
/// Size of the images that are snapshotted. Their data does not fit into an inode.
const IMAGE_BYTES: usize = 256 << 10;

/// A process that works on one host during one round.
struct Worker {
    who: String,
    synced: SyncedSteps,
    stop: AtomicBool,
}

impl Worker {
    fn new(host: usize, round: usize) -> Self {
        Self { who: format!("h{host}r{round}"), synced: SyncedSteps::new(), stop: AtomicBool::new(false) }
    }
}

/// The binary of the previous release. `None`: it is missing, and the test may be skipped.
pub(crate) fn previous_release() -> Option<PathBuf> {
    let binary = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/earlier/luna");
    if !binary.exists() {
        luna_prerequisite::missing("the previous release in target/earlier/luna", "run tests/earlier.sh");
        return None;
    }
    Some(binary)
}

/// A binary, and what `luna status --json` must say about a host that runs it.
struct Release {
    binary: PathBuf,
    version: Value,
    commit: Value,
}

impl Release {
    /// Takes version and commit from `luna --version`, which prints `luna 0.7.0 (0123456789ab)`.
    fn of(binary: PathBuf) -> Result<Self> {
        let line = tool(&binary.display().to_string(), &["--version"])?;
        let mut words = line.split_whitespace().skip(1);
        let version = json!(words.next().with_context(|| format!("no version in {line:?}"))?);
        let commit = json!(words.next().map(|word| word.trim_matches(['(', ')'])));
        Ok(Self { binary, version, commit })
    }

    fn current() -> Result<Self> {
        let current = Self::of(luna_bin())?;
        ensure!(current.version == env!("CARGO_PKG_VERSION"), "luna --version prints version {}", current.version);
        ensure!(current.commit.is_string(), "luna --version prints no commit");
        Ok(current)
    }

    fn run(&self, arguments: &[&str]) -> Result {
        tool(&self.binary.display().to_string(), arguments).map(drop)
    }
}

/// One host changes its release.
struct Round<'r> {
    host: usize,
    release: &'r Release,
    /// The host is killed instead of unmounted, and the others recover it.
    is_killed: bool,
}

/// Plays one round while all hosts work. Returns the workers, which know what they have synced.
fn change_release_under_load(cluster: &mut Cluster, number: usize, round: &Round<'_>) -> Result<Vec<Worker>> {
    let workers: Vec<Worker> = (0..HOSTS).map(|host| Worker::new(host, number)).collect();
    let all_make_progress = |except: Option<usize>| {
        let before: Vec<u64> = workers.iter().map(|worker| worker.synced.count()).collect();
        let has_progressed = |host: usize| Some(host) == except || workers[host].synced.count() > before[host] + 3;
        wait_until("all hosts continue", Duration::from_mins(1), || (0..HOSTS).all(has_progressed)).with_context(|| format!("{before:?}"))
    };
    let change_release = |cluster: &mut Cluster| -> Result {
        all_make_progress(None)?;
        if round.is_killed {
            cluster.kill(round.host)?;
        } else {
            workers[round.host].stop.store(true, Ordering::SeqCst);
            // The worker may still be in its last step.
            wait_until("unmounting", Duration::from_secs(30), || cluster.umount(round.host).is_ok())?;
        }
        all_make_progress(Some(round.host))?;
        cluster.mount_by(round.host, &round.release.binary)?;
        all_make_progress(Some(round.host))
    };
    let rescue = cluster.rescue();
    std::thread::scope(|scope| {
        for (host, worker) in workers.iter().enumerate() {
            let dir = cluster.hosts[host].dir.clone();
            scope.spawn(move || worker.synced.work(&dir, &worker.who, &worker.stop));
        }
        let outcome = change_release(cluster);
        workers.iter().for_each(|worker| worker.stop.store(true, Ordering::SeqCst));
        outcome
    })?;
    rescue.disarm();
    Ok(workers)
}

/// `luna status --json` on `observer` shows the version and commit of every host.
fn check_status(cluster: &Cluster, observer: usize, running: &[&Release]) -> Result {
    let hosts = cluster.hosts.iter().zip(running);
    let expected: Vec<Value> = hosts.map(|(host, release)| json!([host.name, release.version, release.commit])).collect();
    let mut shown = Vec::new();
    // A host learns the version of another one when their connection is established.
    let outcome = wait_until("status shows all versions", Duration::from_mins(1), || {
        let status = cluster.status(observer).unwrap_or_default();
        let members = status["members"].as_array().into_iter().flatten().filter(|member| member["state"] == "member");
        shown = members.filter_map(|member| Some(json!([member["name"], member.get("version")?, member.get("commit")?]))).collect();
        shown.sort_by_key(Value::to_string);
        shown == expected
    });
    outcome.with_context(|| format!("host {observer} shows {}, but should show {}", json!(shown), json!(expected)))
}

/// A snapshot, and the byte that fills it.
struct Snapshot {
    name: String,
    fill: u8,
}

impl Snapshot {
    fn check(&self, cluster: &Cluster, host: usize) -> Result {
        let content = fs::read(cluster.path(host, &self.name))?;
        ensure!(content == vec![self.fill; IMAGE_BYTES], "{} has the wrong content on host {host}", self.name);
        Ok(())
    }
}

/// Each host takes a snapshot, with its own release, of an image that the next host has open and overwrites before and afterwards.
fn take_snapshots(cluster: &Cluster, round: usize, running: &[&Release]) -> Result<Vec<Snapshot>> {
    let mut snapshots = Vec::new();
    for (host, release) in running.iter().enumerate() {
        let name = format!("image{host}.raw");
        let image = File::options().write(true).create(true).truncate(false).open(cluster.path((host + 1) % HOSTS, &name))?;
        let snapshot = Snapshot { name: format!("{name}@{round}"), fill: u8::try_from(1 + round * HOSTS + host)? };
        image.write_all_at(&vec![snapshot.fill; IMAGE_BYTES], 0)?;
        release.run(&["snapshot", &cluster.path(host, &name).display().to_string(), "--name", &round.to_string()])?;
        image.write_all_at(&vec![0xff; IMAGE_BYTES], 0)?;
        image.sync_all()?;
        snapshot.check(cluster, (host + 2) % HOSTS)?;
        snapshots.push(snapshot);
    }
    Ok(snapshots)
}

/// Each host gets the other release while the others continue. Some hosts are killed instead of unmounted, and are recovered by hosts
/// of both releases. At the end, all synced changes and all remaining snapshots are intact.
fn upgrade_and_downgrade(old: &Release) -> Result {
    let new = &Release::current()?;
    let setup = Setup { bytes: 4 << 30, time_limit: Duration::from_secs(280), ..Setup::default() };
    let mut cluster = Cluster::without_volume("upgrade", setup)?;
    old.run(&["mkfs", &cluster.lun(), "--slots", "8", "--yes"])?;
    for host in 0..HOSTS {
        cluster.add_host()?;
        cluster.mount_by(host, &old.binary)?;
    }
    let rounds = [
        Round { host: 0, release: new, is_killed: false },
        Round { host: 1, release: new, is_killed: true },
        Round { host: 2, release: new, is_killed: false },
        Round { host: 1, release: old, is_killed: false },
        Round { host: 0, release: old, is_killed: true },
        Round { host: 2, release: old, is_killed: false },
        Round { host: 0, release: new, is_killed: false },
    ];
    let mut running = [old; HOSTS];
    let mut workers = Vec::new();
    let mut snapshots: Vec<Snapshot> = Vec::new();
    for (number, round) in rounds.iter().enumerate() {
        let context = || format!("round {number}");
        workers.extend(change_release_under_load(&mut cluster, number, round).with_context(context)?);
        running[round.host] = round.release;
        for observer in (0..HOSTS).filter(|host| running[*host].binary == new.binary) {
            check_status(&cluster, observer, &running).with_context(context)?;
        }
        // The host that has just changed its release deletes a snapshot of the round before.
        if let Some(snapshot) = snapshots.pop() {
            fs::remove_file(cluster.path(round.host, snapshot.name))?;
        }
        snapshots.extend(take_snapshots(&cluster, number, &running).with_context(context)?);
    }
    for (n, worker) in workers.iter().enumerate() {
        ensure!(worker.synced.count() > 3, "{} did nothing", worker.who);
        worker.synced.check(&cluster.hosts[n % HOSTS].dir, &worker.who)?;
    }
    for host in 0..HOSTS {
        snapshots.iter().try_for_each(|snapshot| snapshot.check(&cluster, host))?;
    }
    cluster.umount_all()?;
    old.run(&["fsck", "-n", &cluster.lun()])?;
    cluster.finish()
}

#[test]
fn hosts_are_upgraded_and_taken_back_under_load() -> Result {
    let Some(binary) = previous_release() else { return Ok(()) };
    upgrade_and_downgrade(&Release::of(binary)?)
}

/// Creates a volume with an earlier release, whose first mount sets the feature level.
pub(crate) fn create_volume_with(earlier: &Path, cluster: &mut Cluster, hosts: usize) -> Result {
    tool(&earlier.to_string_lossy(), &["mkfs", &cluster.lun(), "--slots", "4", "--yes"])?;
    (0..hosts).try_for_each(|_| cluster.add_host().map(drop))?;
    cluster.mount_by(0, earlier)?;
    cluster.umount(0)
}
