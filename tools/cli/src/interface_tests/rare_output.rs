//! The JSON keys and fixed words that only a failure or a SAN produces.

use super::list::{self, Facts, Part};
use super::shape;
use anyhow::Result;
use luna_certify::{Advice, Facts as HostFacts, Finding, Grade, Report, Verdict};
use luna_control::Reply;
use luna_health::assessment::judged;
use luna_health::doctor::checks::{CHECKS, Group};
use luna_health::replication::problems;
use luna_health::replication::sets::{Replication, Set};
use serde_json::{Value, json};

fn word_fact(name: &str, word: &Value) -> String {
    format!("value {name}: {}", word.as_str().unwrap_or("(not a string)"))
}

/// Replies of a daemon that together have every kind of problem.
fn troubled_replies() -> Vec<Value> {
    let host = json!({
        "slot": 0, "state": "member", "paths_without_key": ["/dev/sdb"], "damage": true, "damaged_register": 9, "full_luns": ["/dev/mapper/a"],
        "lease": { "margin_ms": 1, "length_ms": 12_000 },
        "rung": { "doubt": "the target cannot store the fence" },
        "space": { "total_bytes": 100, "free_bytes": 1 },
        "conflicts": [{ "file": "vm.raw", "slots": [0, 1] }],
        "lost": [{ "name": "kvm9", "resumes_until_ms": 1_800_000_000_000_u64 }],
        "resume": { "obstacle": "the mount is read-only", "last": {}, "lost_files": [{ "is_open": true }] },
        "deleted_in_use": [{ "file": "vm.raw" }],
        "members": [
            { "slot": 0, "state": "member", "link": "self" },
            { "slot": 1, "state": "member", "link": "lun" },
            { "slot": 2, "state": "member", "link": "lun", "link_loses": true },
            { "slot": 3, "state": "member", "silent": true },
            { "slot": 4, "state": "evicted" },
            { "slot": 5, "state": "evicted", "fence": "may_still_run" },
            { "slot": 6, "state": "evicted", "fence": "no_method" },
            { "slot": 7, "state": "fenced" },
            { "slot": 8, "state": "fenced", "replay_error": "a read has failed" },
            { "slot": 10, "state": "member", "restarting": true },
        ],
    });
    let paused = json!({ "slot": 0, "state": "paused" });
    let write_protected = json!({ "slot": 0, "state": "paused", "silent_luns": [{ "write_protected": true }] });
    let withdrawn = json!({ "slot": 0, "state": "withdrawn" });
    let read_from_lun = json!({ "members": [{ "state": "member", "silent": true }] });
    let stuck_bypass = json!({ "slot": 0, "disks": [{ "revoking_ms": 9000, "bypass_percent": 0 }] });
    let fragmented = json!({ "slot": 0, "state": "member", "space": { "total_bytes": 100, "free_bytes": 15, "metadata_free_bytes": 0 } });
    let outdated = json!({ "slot": 0, "state": "member", "version": "0.2.0" });
    let counters = luna_control::counters::FileCounters { cache_lasting_miss_percent: 40, ..Default::default() };
    let small_cache = json!({ "slot": 0, "state": "member", "counters": counters });
    vec![host, paused, write_protected, withdrawn, read_from_lun, stuck_bypass, fragmented, outdated, small_cache]
}

fn observe_problems(facts: &mut Facts) {
    facts.extend(luna_health::kinds::Kind::ALL.iter().map(|kind| word_fact("status problem kind", &json!(kind))));
    for reply in troubled_replies() {
        let (_, problems) = judged(&Reply::new(reply), "/srv/vms");
        for problem in problems {
            facts.insert(word_fact("status health", &json!(problem.health)));
            facts.insert(word_fact("status problem kind", &json!(problem.kind)));
        }
    }
}

fn observe_replication(facts: &mut Facts) {
    let replication = Replication::new(Set::samples(), Some(String::new()));
    facts.extend(problems::find(&replication).iter().map(|problem| word_fact("status problem kind", &json!(problem.kind))));
    let document = json!({ "replication": replication });
    for set in document["replication"]["sets"].as_array().into_iter().flatten() {
        facts.extend(["role", "health"].map(|key| word_fact(&format!("status replication {key}"), &set[key])));
    }
    facts.extend(shape::describe("status with replication", &[document]));
}

fn observe_certify(facts: &mut Facts) {
    let verdicts = [Verdict::Ok, Verdict::Hurts, Verdict::Unsafe, Verdict::Incomplete];
    facts.extend(verdicts.map(|verdict| word_fact("certify verdict", &json!(verdict))));
    let grades = [Grade::Ok, Grade::Skipped, Grade::Hurts, Grade::Unsafe];
    facts.extend(grades.map(|grade| word_fact("certify result", &json!(grade))));

    let finding = Finding {
        area: String::new(),
        check: String::new(),
        result: Grade::Ok,
        found: String::new(),
        means: String::new(),
        change: String::new(),
        figures: Default::default(),
        advice: Advice { lease_s: Some(30), failover_s: Some(90), avoids_abort: true, ..Advice::default() },
    };
    let host = HostFacts { queue_depth: Some(32), multipath: [("*".to_owned(), String::new())].into(), ..HostFacts::default() };
    let report = json!(Report {
        luna: "",
        verdict: Verdict::Ok,
        is_complete: true,
        seconds: 0,
        settings: vec![String::new()],
        mount_options: vec![""],
        hosts: vec![host],
        checks: vec![finding],
    });
    let rare_keys = [".advice", ".queue_depth", ".multipath.", ".settings[]", ".mount_options[]"];
    let keys = shape::describe("certify (depends on the LUN)", &[report]);
    facts.extend(keys.into_iter().filter(|fact| rare_keys.iter().any(|key| fact.contains(key))));
}

fn observe_doctor(facts: &mut Facts) {
    let on_a_san = CHECKS.iter().filter(|check| check.group == Group::Lun);
    facts.extend(on_a_san.map(|check| format!("value doctor check (on a SAN): {}", check.name)));
}

#[test]
fn rare_keys_and_words_are_as_listed() -> Result<()> {
    let mut facts = Facts::new();
    observe_problems(&mut facts);
    observe_replication(&mut facts);
    observe_certify(&mut facts);
    observe_doctor(&mut facts);
    list::check(Part::RareOutput, &facts)
}
