//! `luna status --check`: the health as a Nagios plugin reports it, in one line and an exit status.

use anyhow::{Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::mounts;
use luna_health::assessment::Assessment;
use luna_health::settings::Monitoring;
use luna_health::verdict::Health;
use std::path::Path;

/// The exit status if the health cannot be found out, also after a wrong command line.
pub const UNKNOWN: u8 = 3;

fn assess(target: Option<&Path>) -> Result<Vec<Assessment>> {
    ensure!(rustix::process::geteuid().is_root(), "only root can ask the daemon; run this check with sudo");
    let absent = target.map_or_else(mounts::absent, mounts::absent_at)?;
    let mounted = match target {
        None if absent.is_empty() && mounts::all_luna()?.is_empty() => vec![mounts::chosen(None)?],
        None => mounts::all_luna()?,
        Some(dir) if absent.is_empty() => vec![mounts::luna_at(dir)?],
        Some(_) => Vec::new(),
    };
    let mut all = luna_client::concurrent::map(&mounted, Assessment::of_any_mount);
    if let Some(why) = all.iter().find_map(|volume| volume.status.unreadable.as_ref()) {
        bail!("cannot parse the daemon's reply: {why}");
    }
    all.extend(absent.iter().map(Assessment::of_absent));
    all.sort_by_key(|volume| std::cmp::Reverse(volume.health));
    Ok(all)
}

fn describe(volume: &Assessment) -> String {
    let mut problems = volume.problems.iter().filter(|problem| problem.health != Health::Ok);
    let Some(worst) = problems.next() else {
        return volume.summary() + &volume.problems.first().map_or_default(|note| format!(" (note: {})", escaped(&note.why)));
    };
    let more = match problems.count() {
        0 => String::new(),
        further => format!(" (and {further} more)"),
    };
    format!("{} is {}: {}{more}", volume.volume_name(), volume.health, escaped(&worst.why))
}

fn performance_data(volume: &Assessment) -> Option<String> {
    let space = volume.status.space.as_ref()?;
    let label = volume.volume_name().replace(['\'', '=', '|'], "_");
    let warning = Monitoring::remembered(&volume.status.volume.id).min_free_bytes(space.total_bytes);
    Some(format!("'{label} free'={}B;{warning}:;;0;{}", space.free_bytes, space.total_bytes))
}

/// Returns the exit status.
pub fn run(target: Option<&Path>) -> u8 {
    // A bar begins the performance data.
    let plain = |text: String| text.replace('|', "/");
    let volumes = match assess(target) {
        Ok(volumes) => volumes,
        Err(error) => {
            println!("LUNA UNKNOWN - {}", plain(one_line(&error)));
            return UNKNOWN;
        }
    };
    let (word, status) = match volumes.iter().map(|volume| volume.health).max().unwrap_or_default() {
        Health::Ok => ("OK", 0),
        Health::Recovering | Health::Degraded => ("WARNING", 1),
        Health::Stopped => ("CRITICAL", 2),
    };
    let text = plain(Vec::from_iter(volumes.iter().map(describe)).join("; "));
    let figures = Vec::from_iter(volumes.iter().filter_map(performance_data)).join(" ");
    println!("LUNA {word} - {text}{}{figures}", if figures.is_empty() { "" } else { " | " });
    status
}
