//! The CPU time of processes and of the whole system, from `/proc`. A process that has exited counts as zero.

/// Columns of `/proc/PID/stat`, counted from the one after the command's name.
const PARENT: usize = 1;
const OWN_TICKS: [usize; 2] = [11, 12];
const REAPED_TICKS: [usize; 2] = [13, 14];
/// Columns of the first line of `/proc/stat`: idle and waiting for I/O.
const IDLE_TICKS: [usize; 2] = [4, 5];

fn columns(text: &str) -> Vec<u64> {
    text.split_whitespace().map(|word| word.parse().unwrap_or(0)).collect()
}

fn stat(pid: u32) -> Vec<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    columns(text.rsplit(')').next().unwrap_or_default())
}

fn seconds(columns: &[u64], indexes: [usize; 2]) -> f64 {
    let ticks: u64 = indexes.iter().filter_map(|index| columns.get(*index)).sum();
    ticks as f64 / rustix::param::clock_ticks_per_second() as f64
}

/// User and system time of `pids`.
pub(crate) fn own_seconds(pids: &[u32]) -> f64 {
    pids.iter().map(|pid| seconds(&stat(*pid), OWN_TICKS)).sum()
}

/// User and system time of the present and former children of `pids`.
pub(crate) fn children_seconds(pids: &[u32]) -> f64 {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).map(stat);
    let children = processes.filter(|stat| pids.iter().any(|pid| stat.get(PARENT) == Some(&u64::from(*pid))));
    let present: f64 = children.map(|stat| seconds(&stat, OWN_TICKS)).sum();
    present + pids.iter().map(|pid| reaped_seconds(*pid)).sum::<f64>()
}

/// User and system time of the children that `pid` has waited for.
pub(crate) fn reaped_seconds(pid: u32) -> f64 {
    seconds(&stat(pid), REAPED_TICKS)
}

/// Idle time of all cores together.
pub(crate) fn idle_seconds() -> f64 {
    let text = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    seconds(&columns(text.lines().next().unwrap_or_default()), IDLE_TICKS)
}
