//! The commands that change the LUNs of a volume, and the events that they leave.

use super::list::Part;
use super::observer::{Observer, elements, small_cluster};
use super::samples;
use luna_tests::{Kind, Result, Server};
use serde_json::Value;
use std::fs::File;
use std::path::Path;

/// The events that this test causes. A busy machine may add others, such as `lun-away`.
const CAUSED_EVENTS: [&str; 9] = ["freeze", "freeze-broken", "joined", "left", "setting", "label", "lun-added", "lun-leaves", "lun-left"];

fn observe_events(observer: &mut Observer) -> Result {
    let has_last_event = |log: &Value| elements(&log["events"]).any(|event| event["kind"] == "left");
    let log = observer.json_when("luna events LUN", "the unmount", has_last_event)?;
    let caused: Value = elements(&log["events"]).filter(|event| CAUSED_EVENTS.iter().any(|kind| event["kind"] == *kind)).cloned().collect();
    observer.record_values("events", &caused, "kind");
    observer.record_keys("events", &[log]);
    Ok(())
}

fn observe_freeze(observer: &mut Observer, file: &Path) -> Result {
    let flushed = observer.json("luna freeze DIR")?;
    observer.record_keys("freeze", &[flushed]);
    observer.define("FILE", file);
    let held = observer.record_exit("freeze", "luna freeze DIR --timeout 60s --json -- true", "")?;
    let broken = observer.record_exit("freeze", "luna freeze DIR --timeout 2s --json -- touch FILE", "the time limit expires")?;
    observer.record_keys("freeze -- COMMAND", &[serde_json::from_str(&held.out)?, serde_json::from_str(&broken.out)?]);
    for line in
        ["luna freeze DIR -- false", "luna freeze DIR -- MISSING", "luna freeze MISSING -- true", "luna freeze DIR --timeout 1h -- true"]
    {
        observer.record_exit("freeze", line, "")?;
    }
    Ok(())
}

#[test]
fn volume_commands_and_events_are_as_listed() -> Result {
    let cluster = small_cluster("if-volume", 1)?;
    let mut observer = Observer::new(&cluster);
    let mut servers = Vec::new();
    for name in ["SECOND", "THIRD"] {
        let file = cluster.dir.join(name);
        File::create(&file)?.set_len(1 << 30)?;
        let server = Server::start(Kind::Luna, &file, &file.with_extension("sock"), &file.with_extension("log"), "")?;
        observer.define(name, &server.lun);
        servers.push(server);
    }
    observe_freeze(&mut observer, &cluster.path(0, "file"))?;
    observer.output("luna tune DIR lease=30s label=if-volume")?;
    for (source, line) in [
        ("grow", "luna grow DIR"),
        ("trim", "luna trim DIR"),
        ("restart", "luna restart DIR"),
        ("volume add", "luna volume add DIR SECOND"),
        ("volume status", "luna volume status DIR"),
        ("volume replace", "luna volume replace DIR SECOND THIRD"),
        ("volume remove --dry-run", "luna volume remove DIR THIRD --dry-run"),
        ("volume remove", "luna volume remove DIR THIRD"),
    ] {
        let mut document = observer.json(line)?;
        samples::complete(&mut document, &samples::luns());
        observer.record_keys(source, &[document]);
    }
    observer.record_keys("volume status (while data moves)", &[samples::progress()]);
    observer.json_when("luna events DIR", "that both LUNs have left", |log| {
        elements(&log["events"]).filter(|event| event["kind"] == "lun-left").count() >= 2
    })?;
    cluster.umount(0)?;
    observe_events(&mut observer)?;
    cluster.finish()?;
    observer.check(Part::Volume)
}
