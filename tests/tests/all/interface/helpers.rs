//! The names under which mount(8), umount(8), fsck(8) and mkfs(8) run the binary: their flags and exit statuses.

use super::list::Part;
use super::observer::Observer;
use luna_tests::{Cluster, Result, Setup};
use std::fs::File;

/// A helper that parses its flags by hand, so that they can only be found by trying them.
struct Helper {
    name: &'static str,
    /// What follows the flag. With these arguments, the helper changes nothing.
    arguments: &'static str,
    /// A value that each of its flags with a value accepts.
    value: &'static str,
    usage_status: i32,
}

const HELPERS: [Helper; 3] = [
    Helper { name: "mount.luna", arguments: "MISSING MISSING -f", value: "ro", usage_status: 1 },
    Helper { name: "umount.fuse.luna", arguments: "MISSING", value: "fuse.luna", usage_status: 1 },
    Helper { name: "fsck.luna", arguments: "MISSING", value: "1", usage_status: 16 },
];

fn observe_flags(observer: &mut Observer, helper: &Helper) -> Result {
    let Helper { name, arguments, value, usage_status } = helper;
    let letters = ('a'..='z').chain('A'..='Z').map(|letter| format!("-{letter}"));
    for flag in letters.chain(["--json".to_owned()]) {
        if observer.run(&format!("{name} {flag} {arguments}"))?.code != *usage_status {
            observer.record(format!("flag {name}: {flag}"));
        }
        if observer.run(&format!("{name} {flag} {value} {arguments}"))?.code != *usage_status {
            observer.record(format!("flag {name}: {flag} VALUE"));
        }
    }
    Ok(())
}

#[test]
fn helpers_are_as_listed() -> Result {
    let mut cluster = Cluster::without_volume("if-helpers", Setup { bytes: 1 << 30, ..Setup::default() })?;
    let host = cluster.add_host()?;
    let mut observer = Observer::new(&cluster);
    observer.define("OPTIONS", format!("listen=127.0.0.1:0,log={}", cluster.dir.join("host.log").display()));
    for helper in &HELPERS {
        observe_flags(&mut observer, helper)?;
    }
    for (line, situation) in [
        ("mkfs.luna --no-such-flag LUN", ""),
        ("mount.luna LUN DIR -o OPTIONS", "the LUN has no volume"),
        ("mkfs.luna -y LUN", ""),
        ("mkfs.luna -y LUN", "the LUN has a volume"),
        ("fsck.luna -a LUN", "no errors"),
        ("fsck.luna -n MISSING", ""),
        ("fsck.luna --no-such-flag LUN", ""),
        ("mount.luna LUN", "an argument is missing"),
        ("mount.luna LUN DIR -o no-such-option", ""),
        ("mount.luna LUN DIR -f", ""),
        ("umount.fuse.luna", "an argument is missing"),
        ("umount.fuse.luna DIR", "nothing is mounted"),
        ("mount.luna LUN DIR -o OPTIONS", ""),
    ] {
        observer.record_exit("helper", line, situation)?;
    }
    let file = File::create(cluster.path(host, "file"))?;
    observer.record_exit("helper", "umount.fuse.luna DIR", "a file is open")?;
    drop(file);
    observer.record_exit("helper", "umount.fuse.luna DIR", "")?;
    cluster.finish()?;
    observer.check(Part::Helpers)
}
