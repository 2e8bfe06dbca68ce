//! `luna fsck` and `luna dump` on a volume that is first mounted, then clean, then damaged.

use super::images::open_image;
use super::list::Part;
use super::observer::{Observer, generalize_keys, small_cluster};
use anyhow::Context;
use luna_tests::{Result, wreck};
use serde_json::{Map, Value};

/// Damage whose findings together name a group, an inode, a path, a block and a slot, and whose repair loses something.
const DAMAGE: [&str; 3] = ["G02", "I06", "C02"];

/// The key with `N` for a number at its end, as in `slot 3`. The rows of a hex dump have their offset as the key.
fn general_key(key: &str) -> String {
    match key.rsplit_once(' ') {
        Some((name, number)) if number.parse::<u64>().is_ok() => format!("{name} N"),
        None if key.starts_with('0') => "*".to_owned(),
        _ => key.to_owned(),
    }
}

fn observe_dump(observer: &mut Observer) -> Result {
    let inode = observer.json("luna dump LUN path /vm.raw")?;
    let number = inode["block"].as_str().context("the dump of a path has no block number")?;
    for (what, argument) in
        [("superblock", ""), ("slots", ""), ("group", "0"), ("journal", "0"), ("path", "/vm.raw"), ("inode", number), ("block", number)]
    {
        let dump = observer.json(format!("luna dump LUN {what} {argument}").trim_end())?;
        let rows: Map<String, Value> =
            dump.as_object().into_iter().flatten().map(|(key, value)| (general_key(key), value.clone())).collect();
        observer.record_keys(&format!("dump {what}"), &[rows.into()]);
    }
    Ok(())
}

#[test]
fn fsck_and_dump_are_as_listed() -> Result {
    let cluster = small_cluster("if-fsck", 1)?;
    let mut observer = Observer::new(&cluster);
    let mut reports = Vec::new();
    let mut fsck = |observer: &mut Observer, mode: &str, situation: &str| -> Result {
        let output = observer.record_exit("fsck", &format!("luna fsck {mode} LUN --json"), situation)?;
        let mut report: Value = serde_json::from_str(&output.out).with_context(|| format!("fsck has printed no JSON: {output:?}"))?;
        report.get_mut("counts").into_iter().for_each(generalize_keys);
        reports.push(report);
        Ok(())
    };
    open_image(&cluster.path(0, "vm.raw"))?.sync_all()?;
    fsck(&mut observer, "-p", "the volume is mounted")?;
    observer.record_exit("fsck", "luna fsck -y LUN", "the volume is mounted")?;
    cluster.umount(0)?;

    observe_dump(&mut observer)?;
    fsck(&mut observer, "-n", "no errors")?;
    fsck(&mut observer, "-p", "no errors")?;
    for line in ["luna fsck -n MISSING", "luna fsck --no-such-flag LUN", "luna fsck -n -y LUN"] {
        observer.record_exit("fsck", line, "")?;
    }

    for code in DAMAGE {
        wreck(&cluster.lun(), code)?;
    }
    fsck(&mut observer, "-n", "errors are found")?;
    observer.record_exit("fsck", "fsck.luna -n LUN", "errors are found")?;
    fsck(&mut observer, "-p", "a repair would lose data")?;
    fsck(&mut observer, "-y", "errors are repaired")?;
    // A lost superblock copy is a sign of an overwrite, which adds warnings and a preview of the losses.
    for code in ["C02", "S01"] {
        wreck(&cluster.lun(), code)?;
    }
    fsck(&mut observer, "-n", "errors are found")?;
    fsck(&mut observer, "-y", "errors are repaired")?;
    observer.record_keys("fsck", &reports);
    cluster.finish()?;
    observer.check(Part::Fsck)
}
