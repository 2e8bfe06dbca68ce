//! The check for images that `luna defrag` would make much faster to read.

use super::scene::{Finding, Scene, State, finding};
use crate::cmd::fragmentation::{requests_per_mib, survey_part, visit_images};
use luna_format::attribute::ExtentReport;
use std::path::Path;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

/// The check examines as many images as it can in this time, and the beginning of each.
const SEARCH_TIME: Duration = Duration::from_secs(5);
/// Automatic defragmentation keeps an image below this many avoidable requests per MiB.
const MIN_AVOIDABLE_PER_MIB: f64 = 16.0;
/// Less fragmented data than this is read quickly anyway.
const MIN_FRAGMENTED_BYTES: u64 = 16 << 20;

pub(super) fn check(scene: &Scene) -> Vec<Finding> {
    let is_usable = scene.status().state == "member" && scene.status().silent_luns.is_empty();
    let Some(dir) = scene.mount.as_ref().filter(|_| is_usable).map(|mount| mount.dir.clone()) else { return Vec::new() };
    let deadline = Instant::now() + SEARCH_TIME;
    let (sender, findings) = channel();
    // The thread may block if the LUN becomes unreachable, so nothing waits for its end. Other checks report what it cannot read.
    std::thread::spawn(move || {
        visit_images(&dir, &mut |path| {
            let found = survey_part(&path, 0).ok().and_then(|report| judge(&path, &report));
            found.is_none_or(|found| sender.send(found).is_ok()) && Instant::now() < deadline
        })
    });
    std::iter::from_fn(|| findings.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()).collect()
}

fn judge(image: &Path, report: &ExtentReport) -> Option<Finding> {
    let layout = report.found;
    let avoidable = requests_per_mib(layout.avoidable_requests, layout.data_bytes)?;
    if report.is_snapshot || avoidable < MIN_AVOIDABLE_PER_MIB || layout.fragmented_bytes < MIN_FRAGMENTED_BYTES {
        return None;
    }
    let found = format!("reading 1 MiB takes {:.0} requests to the LUN", requests_per_mib(layout.read_requests, layout.data_bytes)?);
    let why = "backups and other sequential reads are slow";
    let advice = format!("luna defrag --dry-run {}", luna_node::paste::path(image));
    Some(finding(State::Warn, &image.display().to_string(), found, why, advice))
}
