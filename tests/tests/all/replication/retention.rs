//! Which recovery points the target keeps, and that a restricted sender cannot make it delete more.

use super::set::Set;
use super::sites::{A, B, BLOCK, Sites, luna, receiver, text};
use crate::wall_clock::CLOCK_LIBRARY;
use anyhow::ensure;
use luna_tests::{Result, luna_bin, run, tool};
use std::{
    fs::{self, File},
    time::{Duration, UNIX_EPOCH},
};

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

fn now() -> Result<u64> {
    Ok(UNIX_EPOCH.elapsed()?.as_secs())
}

/// Gives the target one recovery point for each of the ascending Unix `times`, and returns their names.
fn history(set: &mut Set, times: &[u64]) -> Result<Vec<String>> {
    let mut points = Vec::new();
    for _ in times {
        set.write(A, "vm.raw", 0, BLOCK)?;
        points.push(set.send_with(A, &["--keep", "100"])?.point);
        set.age(B, Duration::from_secs(DAY))?;
    }
    for (point, time) in points.iter().zip(times) {
        File::open(set.replica_dir(B).join(format!("{point}.json")))?.set_modified(UNIX_EPOCH + Duration::from_secs(*time))?;
    }
    Ok(points)
}

/// Sends to a receiver with `receiver_options`, and returns which of `points` remain.
fn survivors(set: &mut Set, points: &[String], receiver_options: &str, options: &[&str]) -> Result<Vec<usize>> {
    let output = luna(&set.send_args(A, &receiver(receiver_options), options))?;
    set.expect_round(A, output)?;
    let kept = set.point_names(B)?;
    Ok((0..points.len()).filter(|index| kept.contains(&points[*index])).collect())
}

fn the_target_keeps_the_first_of_each_minute_hour_and_day(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "periods", &[("vm.raw", BLOCK)])?;
    // Each period lies well inside its range, whatever the time of day is.
    let day = (now()? / DAY - 3) * DAY;
    let hour = (now()? / HOUR - 5) * HOUR;
    let minute = (now()? / MINUTE - 20) * MINUTE;
    let periods = [(day, HOUR), (hour, MINUTE), (minute, 1)].map(|(start, step)| [start + step, start + 2 * step, start + 3 * step]);
    let times = [&[day - 400 * DAY], periods.as_flattened(), &[minute + MINUTE]].concat();
    let points = history(&mut set, &times)?;
    let kept = survivors(&mut set, &points, "", &[])?;
    // An interruption of more than three hours follows 3 and 6, so they stay too. It could be a step of the clock, so it ages neither 2 nor 5.
    ensure!(kept == [0, 1, 2, 3, 4, 5, 6, 7, 10], "the recovery points {kept:?} remain");
    ensure!(set.list(A)?.len() == 1, "the source keeps {:?}", set.list(A)?);
    Ok(())
}

fn a_restricted_sender_cannot_shorten_the_retention(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "restricted", &[("vm.raw", BLOCK)])?;
    let today = now()?;
    let points = history(&mut set, &[50, 40, 30, 20].map(|days| today - days * DAY))?;
    let only = format!("--only '{}'", set.path(B, "replica").display());
    let kept = survivors(&mut set, &points, &only, &["--keep", "1"])?;
    ensure!(kept == [0, 1, 2, 3], "after --keep 1, the recovery points {kept:?} remain");

    let [source, library, lead] = ["clock.c", "clock.so", "lead"].map(|name| text(sites.scratch().join(name)));
    fs::write(&source, CLOCK_LIBRARY)?;
    tool("cc", &["-shared", "-fPIC", "-o", &library, &source])?;
    let sender = vec![format!("LD_PRELOAD={library}"), format!("CLOCK_LEAD={lead}"), text(luna_bin())];
    let via = format!("env -u LD_PRELOAD {}", receiver(&format!("{only} --keep 5")));
    for days_ahead in [400, 401] {
        File::create(&lead)?.set_len(days_ahead * DAY)?;
        let output = run("env", &[sender.clone(), set.send_args(A, &via, &["--keep", "1"])].concat())?;
        let point = set.expect_round(A, output)?.point;
        let time = fs::metadata(set.replica_dir(B).join(format!("{point}.json")))?.modified()?;
        ensure!(time.duration_since(UNIX_EPOCH)?.as_secs() <= now()?, "the target has believed the time of {point}");
    }
    ensure!(set.point_names(B)?.starts_with(&points), "a forged time has deleted some of {points:?}");

    let kept = survivors(&mut set, &points, &format!("{only} --keep 3"), &["--keep", "100"])?;
    // If the test runs across midnight, it has added a day.
    ensure!(kept == [1, 2, 3] || now()? / DAY != today / DAY, "with the receiver's --keep 3, the recovery points {kept:?} remain");
    let kept = survivors(&mut set, &points, "", &["--keep", "1"])?;
    ensure!(kept == [3] || now()? / DAY != today / DAY, "with an unrestricted --keep 1, the recovery points {kept:?} remain");
    Ok(())
}

#[test]
fn the_target_deletes_only_what_the_rule_says() -> Result {
    let sites = Sites::new("retention", 1)?;
    sites.run(a_restricted_sender_cannot_shorten_the_retention)?;
    sites.finish()
}

#[test]
#[ignore = "needs many recovery points: make test-release"]
fn the_history_is_thinned_out() -> Result {
    let sites = Sites::new("retention", 1)?;
    sites.run(the_target_keeps_the_first_of_each_minute_hour_and_day)?;
    sites.finish()
}
