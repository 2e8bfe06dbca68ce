//! The check for images that `luna defrag` would make much faster to read.

use super::scene::{Finding, Scene, State, finding};
use anyhow::Result;
use luna_client::fragmentation::{requests_per_mib, survey_part};
use luna_client::images::Policy;
use luna_client::limited;
use luna_format::attribute::ExtentReport;
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// The hidden command that runs [`search`].
pub const COMMAND: &str = "find-fragmented";
/// The check examines as many images as it can in this time, and the beginning of each.
const SEARCH_TIME: Duration = Duration::from_secs(5);
/// A search that takes this long is waiting for the LUN or for another host.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);
/// With fewer avoidable requests per MiB, an image reads no worse than qcow2 with its 64 KiB clusters can.
const MIN_AVOIDABLE_PER_MIB: f64 = 16.0;
/// Less fragmented data than this is read quickly anyway.
const MIN_FRAGMENTED_BYTES: u64 = 16 << 20;

#[derive(Serialize, Deserialize)]
struct FragmentedImage {
    /// As bytes, because it need not be UTF-8.
    path: Vec<u8>,
    requests_per_mib: f64,
}

pub(super) fn check(scene: &Scene) -> Vec<Finding> {
    let mount = match scene.mount_to_search("fragmented images") {
        Ok(mount) => mount,
        Err(findings) => return findings,
    };
    let output = limited::output(limited::own_command(COMMAND).arg(&mount.dir), SEARCH_TIMEOUT);
    let Some(output) = output else {
        let found = format!("the search for fragmented images did not finish within {} s", SEARCH_TIMEOUT.as_secs());
        let why = "the LUN may be unreachable or overloaded, or a host may have failed";
        let advice = "check 'luna status', then run 'luna doctor' again";
        return vec![finding(State::Warn, &mount.dir.display().to_string(), found, why, advice)];
    };
    serde_json::Deserializer::from_slice(&output).into_iter().flatten().map(|image| warning(&image)).collect()
}

/// Writes the fragmented images below `dir` as JSON. It runs in a process of its own, because it can block.
pub fn search(dir: &Path, mut output: impl Write) -> Result<()> {
    let deadline = Instant::now() + SEARCH_TIME;
    for file in Policy::LargeFiles.find(dir).take_while(|_| Instant::now() < deadline) {
        let path = file?.path;
        if let Some(requests_per_mib) = survey_part(&path, 0).ok().and_then(|report| judge(&report)) {
            let _ =
                writeln!(output, "{}", serde_json::json!(FragmentedImage { path: path.as_os_str().as_bytes().to_vec(), requests_per_mib }));
        }
    }
    Ok(())
}

/// The requests per MiB of an image that is worth defragmenting.
fn judge(report: &ExtentReport) -> Option<f64> {
    let layout = report.found;
    let avoidable = requests_per_mib(layout.avoidable_requests, layout.data_bytes)?;
    let would_pay = !report.is_snapshot && avoidable >= MIN_AVOIDABLE_PER_MIB && layout.fragmented_bytes >= MIN_FRAGMENTED_BYTES;
    requests_per_mib(layout.read_requests, layout.data_bytes).filter(|_| would_pay)
}

fn warning(image: &FragmentedImage) -> Finding {
    let path = Path::new(OsStr::from_bytes(&image.path));
    let found = format!("reading 1 MiB takes {:.0} requests to the LUN", image.requests_per_mib);
    let why = "backups and other sequential reads are slow";
    let advice = format!("luna defrag --dry-run {}", luna_client::paste::path(path));
    finding(State::Warn, &path.display().to_string(), found, why, advice)
}
