//! A healthy mount: `luna status`, `luna tune`, and the exit statuses 0, 1 and 2 that most commands share.

use super::list::Part;
use super::observer::{Observer, small_cluster};
use super::samples;
use luna_control::status::{Standalone, Status};
use luna_tests::{Result, io};
use serde_json::json;
use std::os::unix::fs::FileExt;

/// Each one is valid after those before it.
const SETTINGS: [&str; 12] = [
    "undelete=7d",
    "undelete=off",
    "lease=30s",
    "beat=500ms",
    "failover=2m",
    "fence=lease",
    "fence=exact",
    "label=vms",
    "beat=default",
    "lease=default",
    "failover=default",
    "fence=default",
];

/// Command lines, and the situations in which they run.
const SCENARIOS: [(&str, &str); 19] = [
    ("luna", ""),
    ("luna --help", ""),
    ("luna --version", ""),
    ("luna no-such-command", ""),
    ("luna status --no-such-flag", ""),
    ("luna status --help", ""),
    ("luna status DIR", ""),
    ("luna status DIR --metrics", ""),
    ("luna status LUN", ""),
    ("luna status MISSING", ""),
    ("luna events MISSING", ""),
    ("luna mkfs LUN --slots 65", "a value is out of range"),
    ("luna mkfs LUN --yes", "the volume is mounted"),
    ("luna mount MISSING", "an argument is missing"),
    ("luna mount LUN MISSING", ""),
    ("luna tune DIR lease=1s", "a value is out of range"),
    ("luna tune DIR no-such-setting=1", ""),
    ("luna umount DIR", "a file is open"),
    ("luna umount MISSING", ""),
];

fn observe_status(observer: &mut Observer) -> Result {
    let sample = samples::status();
    let has_times = |status: &serde_json::Value| status["times"]["read"].is_object() && status["times"]["write"].is_object();
    let mut status = observer.json_when("luna status DIR", "the times of reads and writes", has_times)?;
    samples::complete(&mut status, &sample);
    // A busy host may not find out in time that the volume has no replication. The unit tests of `luna` list these keys.
    status.as_object_mut().and_then(|keys| keys.remove("replication"));
    // The counters are for debugging, and may change. A busy host may report a problem; `dead_daemon` has the keys of one.
    status["counters"].as_object_mut().into_iter().for_each(|counters| counters.clear());
    status["problems"].as_array_mut().into_iter().for_each(Vec::clear);
    let after_failures =
        json!({ "reason": sample["reason"], "members": sample["members"], "discard_is_unsafe": sample["discard_is_unsafe"] });
    let standalone = Standalone { replayed_hosts: vec![String::new()], replayed_blocks: 0 };
    let standalone = json!(Status { standalone: Some(standalone), ..Status::default() });
    observer.record_keys(
        "status DIR",
        &[status, after_failures, json!({ "standalone": standalone["standalone"] }), samples::resume(), samples::lacking_paths()],
    );

    let mut status = observer.json("luna status LUN")?;
    status["problems"].as_array_mut().into_iter().for_each(Vec::clear);
    observer.record_keys("status LUN", &[status]);
    Ok(())
}

fn observe_tune(observer: &mut Observer) -> Result {
    let settings = observer.json("luna tune DIR")?;
    // The level cannot be lowered, and the highest one depends on the release.
    if observer.run(&format!("luna tune DIR level={}", settings["level"]))?.code == 0 {
        observer.record("tune level=N".into());
    }
    observer.record_keys("tune", &[settings]);
    for setting in SETTINGS {
        // Luna refuses a label that a block device of this host has, and the loop devices of other tests have `vms`.
        let argument = setting.replace("=vms", "=if-status");
        if observer.run(&format!("luna tune DIR {argument}"))?.code == 0 {
            observer.record(format!("tune {setting}"));
        }
    }
    Ok(())
}

#[test]
fn status_settings_and_common_exit_statuses_are_as_listed() -> Result {
    let cluster = small_cluster("if-status", 1)?;
    let mut observer = Observer::new(&cluster);
    let file = io::direct(&cluster.path(0, "file"))?;
    file.write_all_at(io::Aligned::pattern(4096, 1).bytes(), 0)?;
    io::expect(&file, 0, 4096, 1, "the block that was written")?;
    observe_status(&mut observer)?;
    observe_tune(&mut observer)?;
    for (line, situation) in SCENARIOS {
        observer.record_exit("general", line, situation)?;
    }
    drop(file);
    observer.record_exit("general", "luna umount DIR", "")?;
    cluster.finish()?;
    observer.check(Part::Status)
}
