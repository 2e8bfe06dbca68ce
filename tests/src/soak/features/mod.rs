//! The soak of all features together, on a volume that is 85% full. It uses only commands and system calls, and compares with a model.
//!
//! A round applies every feature once, in a random order and through random hosts, mostly while the VM's guest is running. The seed
//! fixes these choices, but not the timing.
//!
//! Invariants: a guest gets no error unless the test has filled the volume or killed its host. A run fails if a feature never had an
//! effect. At the end, fsck finds nothing, and deleting all files returns all space.

mod content;
mod failures;
mod guest;
mod history;
mod operations;
mod site;

use crate::{Result, wait_until};
use anyhow::{Context, ensure};
use site::{MIB, PATIENCE, Site, Vm, luna};
use std::{
    collections::BTreeMap,
    fs,
    time::{Duration, Instant},
};

/// Returns whether the feature had an effect.
type Feature = fn(&mut Site, &mut Vm) -> Result<bool>;

const FEATURES: &[(&str, Feature)] = &[
    ("snapshot", operations::rotate_snapshots),
    ("clone and split", operations::clone_and_split),
    ("cp as a clone", operations::copy),
    ("migration", operations::migrate),
    ("resize", operations::resize),
    ("rollback", operations::roll_back),
    ("undelete", operations::undelete),
    ("defrag", operations::defragment),
    ("automatic defragmentation", operations::run_daily_pass),
    ("incremental export", operations::export),
    ("incremental replication", operations::replicate),
    ("freeze", operations::freeze),
    ("full volume", failures::fill_volume),
    ("killed host", failures::kill_host),
    ("power cut", failures::cut_power),
];

/// After the time is over, the features that have had no effect get this many more rounds.
const MAX_EXTRA_ROUNDS: usize = 20;
/// What directories, quota records and the like may take on a volume without files.
const MAX_OVERHEAD_BYTES: u64 = 2 * MIB;

/// Runs for `time`, and until every feature has had an effect. Returns how often each one had.
pub fn soak_features(seed: u64, time: Duration) -> Result<BTreeMap<&'static str, u64>> {
    let begun = Instant::now();
    let mut site = Site::new(seed, time + Duration::from_mins(10))?;
    let initially_free = site.free_bytes()?;
    let mut vms = [site.create_vm("thick", site::IMAGE_SECTORS)?, site.create_vm("thin", guest::ACTIVE_SECTORS / 2)?];
    let mut effects: BTreeMap<&str, u64> = FEATURES.iter().map(|(name, _)| (*name, 0)).collect();
    let mut extra_rounds = 0;
    while extra_rounds < MAX_EXTRA_ROUNDS {
        let is_over = begun.elapsed() >= time;
        extra_rounds += usize::from(is_over);
        let mut round: Vec<_> = FEATURES.iter().filter(|(name, _)| !is_over || effects[name] == 0).collect();
        site.rng.shuffle(&mut round);
        for (name, feature) in round {
            let vm = &mut vms[site.rng.usize(..2)];
            println!("{:>7.1} s  {name}: {}", begun.elapsed().as_secs_f64(), vm.image.name);
            site.keep_nearly_full()?;
            *effects.entry(name).or_default() += u64::from(feature(&mut site, vm).context(*name)?);
        }
    }
    ensure!(effects.values().all(|count| *count > 0), "a feature never had an effect: {effects:?}");
    vms.iter().flat_map(Vm::images).try_for_each(|image| site.verify(image))?;
    luna(&["fsck", "-n", &site.path(0, "")])?;
    check_space_returns(&site, initially_free)?;
    site.remote.finish()?;
    site.cluster.finish()?;
    Ok(effects)
}

fn check_space_returns(site: &Site, initially_free: u64) -> Result {
    let root = site.path(0, "");
    luna(&["tune", &root, "undelete=off"])?;
    for entry in fs::read_dir(root)? {
        let path = entry?.path();
        if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }?;
    }
    wait_until("all space is free again", PATIENCE, || site.free_bytes().is_ok_and(|free| free + MAX_OVERHEAD_BYTES >= initially_free))
        .with_context(|| format!("{:?} of {initially_free} bytes are free", site.free_bytes()))
}
