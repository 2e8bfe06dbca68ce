//! Cache coherence: every change on one host, combined with every observation on another (`luna_tests::matrix`), and on one host,
//! compared with a local file system.
//!
//! `make test-all` runs each pair across hosts in one direction, and a quarter of the pairs on one host. `LUNA_MATRIX=all` runs everything
//! in both directions. `LUNA_MATRIX=WORDS` runs the pairs whose name contains the words, a hundred times.

use anyhow::{Context, ensure};
use luna_tests::{
    Cluster, Result, Setup,
    deviations::{Suite, excuse},
    matrix::{CHANGES, OBSERVATIONS, run_pair},
};
use std::path::Path;

/// A pair, as indices into the tables.
type Pair = (usize, usize);

fn name((c, l): Pair) -> String {
    format!("{} × {}", CHANGES[c].0, OBSERVATIONS[l].0)
}

fn all() -> impl Iterator<Item = Pair> {
    (0..CHANGES.len()).flat_map(|c| (0..OBSERVATIONS.len()).map(move |l| (c, l)))
}

/// The pairs that `LUNA_MATRIX` selects; by default those for which `usual` is true.
fn chosen(usual: impl Fn(Pair) -> bool) -> Vec<Pair> {
    match std::env::var("LUNA_MATRIX") {
        Err(_) => all().filter(|p| usual(*p)).collect(),
        Ok(words) if words == "all" => all().collect(),
        Ok(words) => {
            let these: Vec<Pair> = all().filter(|p| name(*p).contains(&words)).collect();
            these.repeat(100)
        }
    }
}

fn run_named(here: &Path, there: &Path, n: usize, (c, l): Pair) -> Result<String> {
    run_pair(here, there, &format!("p{n}"), &CHANGES[c], &OBSERVATIONS[l]).map_err(|e| e.context(name((c, l))))
}

/// Runs pairs from `here` to `there` and locally. Returns the differences that are not known deviations.
fn differences(here: &Path, there: &Path, pairs: &[Pair]) -> Result<Vec<String>> {
    let scratch = tempfile::tempdir()?;
    let dir = scratch.path();
    let (mut wrong, mut excused) = (Vec::new(), 0);
    for (n, pair) in pairs.iter().enumerate() {
        let (want, got) = (run_named(dir, dir, n, *pair)?, run_named(here, there, n, *pair)?);
        match excuse(Suite::Coherence, &name(*pair)) {
            _ if want == got => {}
            Some(_) => excused += 1,
            None => wrong.push(format!("{}:\n    local {want}\n    here  {got}", name(*pair))),
        }
    }
    println!("{} pairs, {excused} known deviations", pairs.len());
    Ok(wrong)
}

fn none_differs(name: &str, ways: &[(usize, usize, Vec<Pair>)]) -> Result {
    ensure!(ways.iter().all(|(_, _, pairs)| !pairs.is_empty()), "LUNA_MATRIX matches the name of no pair");
    let c = Cluster::with(name, Setup { hosts: 2, bytes: 4 << 30, ..Setup::default() })?;
    let mut wrong = Vec::new();
    for (here, there, pairs) in ways {
        wrong.extend(differences(&c.hosts[*here].dir, &c.hosts[*there].dir, pairs)?);
    }
    ensure!(wrong.is_empty(), "{} differ:\n  {}", wrong.len(), wrong.join("\n  "));
    c.finish()
}

#[test]
fn every_pair_across_hosts() -> Result {
    let even = |(c, l): Pair| (c + l) % 2 == 0;
    none_differs("cohab", &[(0, 1, chosen(even)), (1, 0, chosen(|p| !even(p)))])
}

#[test]
fn pairs_on_one_host() -> Result {
    none_differs("coh1", &[(0, 0, chosen(|(c, l)| (c + l) % 4 == 0))])
}

/// The comparison must be able to fail: a stale observation is a difference.
#[test]
fn a_stale_observation_is_noticed() -> Result {
    let scratch = tempfile::tempdir()?;
    let dir = scratch.path();
    let pair = all().find(|p| name(*p) == "creat × stat of a new name").context("the pair is not in the tables")?;
    // An unrelated directory stands in for a host that never sees the change. `p0` is the test directory of the first pair.
    let stale = dir.join("stale");
    std::fs::create_dir_all(stale.join("p0"))?;
    let when_coherent = differences(dir, dir, &[pair])?;
    let when_stale = differences(dir, &stale, &[pair])?;
    ensure!(when_coherent.is_empty(), "a local directory differs from itself: {when_coherent:?}");
    ensure!(when_stale.len() == 1, "a stale observation must be one difference: {when_stale:?}");
    Ok(())
}
