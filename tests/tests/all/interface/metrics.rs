//! The Prometheus metrics of `luna status --metrics`: their names, types, labels and histogram buckets.

use super::images::open_image;
use super::list::{self, Facts, Part};
use super::observer::{Observer, TIMEOUT, small_cluster};
use crate::monitoring_kit::{add_failing_set, add_ha, add_recurring_jobs};
use luna_tests::{Result, wait_until};
use std::collections::{BTreeMap, BTreeSet};

/// These metrics appear only after the daemon has noticed the open image or the other host, or if the sets were read in time.
const LATE_METRICS: [&str; 7] = [
    "luna_vm_down",
    "luna_vm_protection",
    "luna_disk_size_bytes",
    "luna_disk_allocated_bytes",
    "luna_host_connected",
    "luna_host_heartbeat_age_seconds",
    "luna_replication_lag_seconds",
];

fn describe(text: &str) -> Facts {
    let mut facts = Facts::new();
    let mut buckets = BTreeMap::<&str, BTreeSet<&str>>::new();
    let mut metric = "";
    for line in text.lines() {
        if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            metric = name;
            facts.insert(format!("metric {metric}: type {kind}"));
        }
        // The value of a label may contain braces too.
        let braces = line.find('{').zip(line.rfind('}')).filter(|_| !line.starts_with('#'));
        let labels = braces.map_or("", |(open, close)| &line[open + 1..close]);
        for (label, quoted) in labels.split(',').filter_map(|pair| pair.split_once('=')) {
            let value = quoted.trim_matches('"');
            match label {
                "le" => buckets.entry(metric).or_default().insert(value),
                "state" => facts.insert(format!("metric {metric}: label {label}={value}")),
                _ => facts.insert(format!("metric {metric}: label {label}")),
            };
        }
    }
    let common_buckets = buckets.into_values().reduce(|common, bounds| &common & &bounds).unwrap_or_default();
    // The client library prints the last bucket twice: as `+Inf`, and with the largest finite number as its bound.
    let bounds = common_buckets.iter().filter(|bound| bound.parse() != Ok(f64::MAX));
    facts.extend(bounds.map(|bound| format!("metric (every histogram): bucket {bound}")));
    facts
}

#[test]
fn metrics_are_as_listed() -> Result {
    let cluster = small_cluster("if-metrics", 2)?;
    let observer = Observer::new(&cluster);
    add_failing_set(&cluster)?;
    add_recurring_jobs(&cluster)?;
    add_ha(&cluster)?;
    let image = open_image(&cluster.path(0, "vm.raw"))?;
    let mut text = String::new();
    let waited = wait_until("the metrics of the image and of the other host", TIMEOUT, || {
        text = observer.output("luna status DIR --metrics").unwrap_or_default();
        LATE_METRICS.iter().all(|name| text.contains(name))
    });
    drop(image);
    cluster.finish()?;
    // If a metric never appeared, the comparison names it.
    list::check(Part::Metrics, &describe(&text)).and(waited)
}
