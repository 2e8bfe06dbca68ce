//! The rows of `luna status` about the mount option `resume`.

use luna_client::duration::{approximate, in_whole_units};
use luna_client::paste::word;
use luna_control::Status;
use luna_control::resume::Resume;

/// The name and the text of each row.
pub(super) fn rows(resume: &Resume, status: &Status) -> Vec<(&'static str, String)> {
    let readiness = match resume.crash_is_fatal_for_seconds {
        _ if resume.obstacle.is_some() => "not possible".to_owned(),
        0 if resume.within_seconds > 0 => {
            format!("ready: open files survive a daemon crash or an eviction of up to {}", in_whole_units(resume.within_seconds))
        }
        0 => "ready: open files survive a daemon crash or an eviction".to_owned(),
        seconds => format!("ready for an eviction, but another crash within {seconds} s would end the mount"),
    };
    let is_silent = resume.is_automatic && resume.obstacle.is_some();
    let mut rows = Vec::from_iter((!is_silent).then_some(("resume", readiness)));
    if !status.disks.is_empty() && resume.obstacle.is_none() {
        rows.push(("", "the attached images would not survive".to_owned()));
    }
    if let Some(slowest_seconds) = luna_health::verdict::crash_beyond_resume_limit(status) {
        let advice = format!("mount with resume_within={}s", 2 * slowest_seconds);
        rows.push((
            "",
            format!("without another host or exact fencing, a crash takes {slowest_seconds} s and would end the mount; {advice}"),
        ));
    }
    if resume.unmirrored_inodes > 0 {
        rows.push(("", format!("no room to track {} closed files; a bind mount of one would become stale", resume.unmirrored_inodes)));
    }
    if let Some(last) = &resume.last {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        let age = approximate(now.as_secs().saturating_sub(last.at_ms / 1000));
        let seconds = last.pause_ms as f64 / 1000.0;
        let files = match last.resumed_files + last.lost_files {
            0 => "no file was open".to_owned(),
            open => format!("{} of {open} files continued", last.resumed_files),
        };
        rows.push(("resumed", format!("{age} ago, after {}; I/O was paused for {seconds:.1} s, and {files}", last.cause)));
        rows.extend(
            last.stale_inodes.map(|count| ("", format!("{count} closed files were not tracked; renew any bind mount that is stale"))),
        );
    }
    rows.extend(resume.lost_files.iter().map(|lost| ("", format!("not resumed: {} ({})", word(&lost.file), lost.cause))));
    rows
}
