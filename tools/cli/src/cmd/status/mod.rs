//! `luna status`: the health of a volume in one word, the cause and remedy of each problem, and then details. For a mount these are the
//! members, lease, fencing method, space, journal and locks; for a LUN, only the members.
//!
//! For a mount point, the daemon of the mount replies with a [`Status`], which is printed as a table. For a LUN, this reads the
//! superblock, the heartbeats and the membership log. It never writes. [`luna_health`] makes the judgment.

mod background;
pub mod check;
mod resume;

use crate::output::print_json;
use crate::output::table::{self, fitted, left, right};
use anyhow::{Error, Result, anyhow, bail, ensure};
use luna_client::absence::Absence;
use luna_client::daemon;
use luna_client::escape::escaped;
use luna_client::fstab::FstabEntry;
use luna_client::mounts::{self, Mount};
use luna_client::size::human;
use luna_control::state::DiskState;
use luna_control::{
    Command, Reply, Status,
    reply::Forgotten,
    status::{Member, Outage, Volume},
};
use luna_health::assessment::{Assessment, metrics};
use luna_health::ha::Ha;
use luna_health::metrics::Sample;
use luna_health::protection::Protection;
use luna_health::replication::rows;
use luna_health::replication::sets::Replication;
use luna_health::verdict::Health;
use std::{
    fmt::Write,
    path::{Path, PathBuf},
    time::Duration,
};

const FORGET_TIMEOUT: Duration = Duration::from_secs(30);

/// Arguments of `luna status`.
#[derive(Debug, clap::Args)]
#[command(after_help = "The first line starts with the health of the volume:
  OK          no action is needed
  RECOVERING  a host has failed and is being recovered automatically
  DEGRADED    the volume works, but something needs attention
  STOPPED     this host cannot use the volume
The following lines give the cause of each problem and the recommended action. Each replication set is listed with its role, lag, \
interval and last error; one that is late makes the volume DEGRADED.

A volume that /etc/fstab mounts at boot, and that is not mounted, is STOPPED. Without DIR, it makes the host's only mount DEGRADED.

The exit status is 0 in all four states, and 1 if the volume is not mounted or its daemon does not respond. There are two exceptions, \
both with exit status 0: without DIR on a host with another mount, such a volume is only reported, and --metrics reports luna_health 3 \
for a volume that is not mounted or whose daemon has exited.

With --check, the exit status is 0 for OK, 1 for RECOVERING or DEGRADED, 2 for STOPPED, and 3 if the health is unknown.

Scripts should use --json, whose keys are stable.

Examples:
  luna status /srv/vms
  luna status --metrics >luna.prom.new; mv luna.prom.new luna.prom")]
pub struct StatusArgs {
    /// A mount point, or a LUN to read directly [default: all Luna mounts on this host]
    #[arg(value_name = "DIR|LUN")]
    pub target: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Print metrics in the Prometheus text format
    #[arg(long, conflicts_with = "json")]
    pub metrics: bool,
    /// Print one line, and exit as a Nagios plugin does
    #[arg(long, conflicts_with_all = ["json", "metrics", "forget", "forget_paths"])]
    pub check: bool,
    /// Clear the note that HOST failed and has not returned, on all hosts
    #[arg(long, value_name = "HOST", conflicts_with_all = ["json", "metrics"])]
    pub forget: Option<String>,
    /// Stop expecting the paths to the LUNs that were removed from this host on purpose
    #[arg(long, conflicts_with_all = ["json", "metrics", "forget"])]
    pub forget_paths: bool,
}

/// Runs the command.
pub fn run(args: &StatusArgs) -> Result<()> {
    if let Some(host) = &args.forget {
        let mount = mounts::chosen(args.target.as_deref())?;
        return daemon::ask::<Forgotten>(&mount.dir, &Command::Forget(host.clone())).map(drop);
    }
    if args.forget_paths {
        let mount = mounts::chosen(args.target.as_deref())?;
        return daemon::ask_recent::<serde_json::Value>(&mount.dir, &Command::ForgetPaths, FORGET_TIMEOUT).map(drop);
    }
    let absent = args.target.as_deref().map_or_else(mounts::absent, mounts::absent_at)?;
    let all = match &args.target {
        Some(target) if absent.is_empty() => return show(args, target, &[]),
        Some(_) => Vec::new(),
        None => mounts::all_luna()?,
    };
    match (&all[..], &absent[..]) {
        ([], []) => mounts::chosen(None).map(drop),
        _ if args.metrics => all_as_metrics(if all.is_empty() { Vec::new() } else { mounts::all_members()? }, &absent),
        ([only], _) => show(args, &only.dir, &absent),
        ([], [only]) if args.json => {
            print_json(&Assessment::of_absent(only));
            bail!("{} is not a Luna mount now", escaped(&only.dir))
        }
        _ => {
            if args.json {
                all_as_json(&all, &absent)?
            } else {
                all_as_text(args, &all, &absent)?
            }
            ensure!(!all.is_empty(), "{} is not a Luna mount now", escaped(&absent[0].dir));
            Ok(())
        }
    }
}

fn all_as_metrics(all: Vec<Mount>, absent: &[FstabEntry]) -> Result<()> {
    let mut replies: Vec<_> = all.iter().map(|mount| daemon::status(&mount.dir)).collect();
    luna_health::metrics::drop_shared_labels(replies.iter_mut().flatten().map(|reply| &mut reply.fields).collect());
    // Concurrently, so that the time limits of several volumes do not add up.
    let (samples, errors): (Vec<_>, Vec<_>) = std::thread::scope(|scope| {
        let threads: Vec<_> = all.iter().zip(replies).map(|(mount, reply)| scope.spawn(|| metrics_of(&mount.dir, reply))).collect();
        threads.into_iter().flat_map(|thread| thread.join()).partition(Result::is_ok)
    });
    let of_absent = |entry: &FstabEntry| {
        let source = entry.source.to_string_lossy();
        health_metric(source.trim_prefix("LABEL="), Health::Stopped)
    };
    print!("{}", luna_health::metrics::text(&Vec::from_iter(samples.into_iter().flatten().chain(absent.iter().map(of_absent)))));
    errors.into_iter().find_map(Result::err).map_or(Ok(()), Err)
}

fn all_as_text(args: &StatusArgs, all: &[Mount], absent: &[FstabEntry]) -> Result<()> {
    for (n, mount) in all.iter().enumerate() {
        println!("{}{}", if n == 0 { "" } else { "\n" }, escaped(&mount.dir));
        // Keep going, because the other mounts may be healthy.
        if let Err(e) = show(args, &mount.dir, &[]) {
            ensure_root(&e)?;
            let health = Assessment::without_reply(mount, &e).health;
            println!("{health}: {}", luna_client::failure::one_line(&e));
        }
    }
    for (n, entry) in (all.len()..).zip(absent) {
        if all.len() + absent.len() > 1 {
            println!("{}{}", if n == 0 { "" } else { "\n" }, escaped(&entry.dir));
        }
        print!("{}", Assessment::of_absent(entry).heading());
    }
    Ok(())
}

/// The JSON output for several mounts, with the worst of their states.
#[derive(serde::Serialize)]
struct HostJson {
    format: u32,
    health: Health,
    mounts: Vec<MountJson>,
}

#[derive(serde::Serialize)]
struct MountJson {
    #[serde(flatten)]
    assessment: Assessment,
    dir: String,
}

fn outage_text(outage: &Outage) -> String {
    let mut text = format!("this host survives {} s without any link", outage.needed_ms / 1000);
    if outage.unneeded_ms > outage.needed_ms {
        let _ = write!(text, ", or {} s while no other host waits for it", outage.unneeded_ms / 1000);
    }
    if !outage.limited_by.is_empty() {
        let _ = write!(text, " (limited by {})", outage.limited_by);
    }
    text
}

fn all_as_json(all: &[Mount], absent: &[FstabEntry]) -> Result<()> {
    let mut mounts = Vec::new();
    for mount in all {
        let assessment = match daemon::prompt_status(&mount.dir) {
            Ok(status) => Assessment::of_mount(&mount.dir, status),
            Err(e) => {
                ensure_root(&e)?;
                Assessment::without_reply(mount, &e)
            }
        };
        mounts.push(MountJson { assessment, dir: mount.dir.display().to_string() });
    }
    mounts.extend(absent.iter().map(|entry| MountJson { assessment: Assessment::of_absent(entry), dir: entry.dir.display().to_string() }));
    let health = mounts.iter().map(|mount| mount.assessment.health).max().unwrap_or_default();
    print_json(&HostJson { format: 1, health, mounts });
    Ok(())
}

/// `absent` are other volumes to report along with this one.
fn show(args: &StatusArgs, target: &Path, absent: &[FstabEntry]) -> Result<()> {
    let mut name = target.display().to_string();
    // read the mount table first: `is_dir` blocks on a mount that hangs
    let mut assessment = if mounts::at(target)?.is_some_and(|m| m.is_luna()) || target.is_dir() {
        let mount = mounts::luna_at(target).map_err(|e| anyhow!("{e}; or specify the LUN"))?;
        name = mount.dir.display().to_string();
        // They would have the same labels as those of the original volume.
        ensure!(!args.metrics || !mount.is_standalone(), "{name} is a standalone mount, which has no metrics");
        let reply = if args.metrics { daemon::status(&mount.dir) } else { daemon::prompt_status(&mount.dir) };
        if args.metrics {
            print!("{}", luna_health::metrics::text(&[metrics_of(&mount.dir, reply)?]));
            return Ok(());
        }
        if let Err(e) = &reply
            && args.json
            && rustix::process::geteuid().is_root()
        {
            // Monitoring scripts still need a health value. The error below sets the exit status.
            print_json(&Assessment::without_reply(&mount, e));
        }
        Assessment::of_mount(&mount.dir, reply?)
    } else {
        let report = luna_client::luns::find::lun_text(target).and_then(Assessment::of_lun);
        if let (Err(_), Some(mount)) = (&report, mounts::above(target)?) {
            let dir = luna_client::paste::path(&mount.dir);
            bail!("{} is a file on the Luna mount {dir}; specify the mount point instead: luna status {dir}", escaped(target));
        }
        report?
    };
    ensure!(!args.metrics, "{name} is a LUN, and metrics exist only for mounts; specify a mount point");
    assessment.add_absent(absent);
    let Assessment { status, replication, protection, ha, .. } = &assessment;
    if let Some(why) = &status.unreadable {
        bail!("cannot parse the daemon's reply: {why}");
    }
    if args.json {
        print_json(&assessment);
        return Ok(());
    }
    print!("{}{}", assessment.heading(), table(status, replication, protection, ha));
    Ok(())
}

/// Fails with `e` for users who cannot ask the daemon: they know nothing about the state of the mount.
fn ensure_root(e: &Error) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "{}", luna_client::failure::one_line(e));
    Ok(())
}

/// The metrics of the mount on `dir`. A daemon that has exited or lost its socket still gets its health, because missing metrics trigger no alert.
fn metrics_of(dir: &Path, reply: Result<Reply<Status>>) -> Result<Sample> {
    let sample = reply.and_then(|status| metrics(dir, status));
    let Err(e) = &sample else { return sample };
    ensure_root(e)?;
    if !matches!(Absence::of(e), Some(Absence::Exited | Absence::SocketLost)) {
        // The daemon may only be slow.
        return sample;
    }
    // unmounted meanwhile
    let Some(mount) = mounts::at(dir)? else { return sample };
    Ok(health_metric(&mount.source, Assessment::without_reply(&mount, e).health))
}

fn health_metric(volume: &str, health: Health) -> Sample {
    let status = Status { volume: Volume { label: volume.into(), ..Volume::default() }, ..Status::default() };
    Sample { status, health: health as u8, ..Sample::default() }
}

/// Formats a volume ID as `luna mkfs` prints it. The daemon reports it without dashes.
fn with_dashes(id: &str) -> String {
    uuid::Uuid::try_parse(id).map_or_else(|_| id.to_owned(), |uuid| uuid.to_string())
}

/// The report as text.
fn table(r: &Status, replication: &Replication, protection: &Protection, ha: &Ha) -> String {
    let mut t = String::new();
    let mut row = |key: &str, value: String| {
        if !value.is_empty() {
            let _ = writeln!(t, "{key:<10}{}", escaped(value));
        }
    };
    let label = if r.volume.label.is_empty() { "(no label)" } else { &r.volume.label };
    row("volume", format!("{label} {} on {}", with_dashes(&r.volume.id), r.volume.lun));
    row("state", r.state.to_string());
    if let Some(s) = r.standalone.as_ref().filter(|s| !s.replayed_hosts.is_empty()) {
        let bytes = human(s.replayed_blocks.saturating_mul(luna_format::BLOCK_U64));
        row("journals", format!("replayed in memory ({bytes}) for {}", s.replayed_hosts.join(", ")));
    }
    let leader = r.members.iter().find(|m| Some(m.slot) == r.leader).map_or("none".into(), |m| m.name.clone());
    if r.epoch > 0 {
        row("epoch", format!("{}, coordinator {leader}", r.epoch));
    }
    if let Some(l) = &r.lease {
        row("lease", format!("{} ms left of {} ms, heartbeat every {} ms", l.margin_ms, l.length_ms, l.beat_ms));
    }
    if let Some(f) = &r.rung {
        let time = format!("a failed host that others wait for is normally recovered within {:.1} s", f.takeover_ms as f64 / 1000.0);
        let time = if f.doubt.is_empty() { time.as_str() } else { "a failed host could not be recovered right now" };
        row("fencing", format!("{}; {time}", f.name));
    }
    if let Some(outage) = &r.outage {
        row("outages", outage_text(outage));
    }
    r.resume.iter().flat_map(|state| resume::rows(state, r)).for_each(|(name, text)| row(name, text));
    if let Some(s) = &r.space {
        let used = s.total_bytes.saturating_sub(s.free_bytes);
        row("space", format!("{} of {} in use, {} free", human(used), human(s.total_bytes), human(s.free_bytes)));
        if let Some(bytes) = s.metadata_free_bytes.filter(|bytes| *bytes < s.free_bytes / 2) {
            row("metadata", format!("can use {} of the free space", human(bytes)));
        }
        if s.retained_bytes > 0 {
            row("undelete", format!("deleted images occupy {} of the free space until it is needed", human(s.retained_bytes)));
        }
    }
    if let Some(files) = r.counters.as_ref().and_then(|counters| counters.files.as_ref()) {
        background::rows(files).into_iter().for_each(|(name, text)| row(name, text));
    }
    match (r.discard_is_unsafe, r.discard) {
        (true, Some(true)) => row("discard", "forced, although luna certify has found that discards destroy data on this storage".into()),
        (true, _) => row("discard", format!("off: {}", luna_control::status::UNSAFE_DISCARDS)),
        (false, _) => {}
    }
    if r.volume.more_bytes > 0 {
        row("grow", format!("the LUN has {} more than the volume; run 'luna grow DIR' to use it", human(r.volume.more_bytes)));
    }
    if let Some(j) = &r.journal {
        row("journal", format!("{} of {} blocks in use, sequence {}", j.used_blocks, j.total_blocks, j.sequence));
    }
    if let Some(l) = &r.locks {
        row("locks", format!("{} held, {} mastered, {} waiting", l.held, l.mastered, l.waiting));
    }
    for disk in &r.disks {
        let size = disk.bytes.map_or_default(|bytes| format!("{}, ", human(bytes)));
        let slow = disk.why_slow.as_ref().filter(|_| disk.state == DiskState::Active).map(|why| format!(", loop path: {why}"));
        let way = if disk.direct { ", FUSE bypass".to_owned() } else { slow.unwrap_or_default() };
        let mode = if disk.bypass_writes { " (--bypass-writes)" } else { "" };
        let holder = disk.holder.as_ref().map_or_default(|holder| format!(" by {holder}"));
        let lock = if disk.locked { format!("locked{holder}, ") } else { String::new() };
        row("attached", format!("{} as {}{mode}, {size}{lock}{}{way}", disk.file, disk.device, disk.state));
    }
    ha.row().into_iter().for_each(|text| row("ha", text));
    protection.row().into_iter().for_each(|text| row("protect", text));
    rows::of(replication).into_iter().for_each(|text| row("replica", text));
    // a withdrawn host has outdated information about the others
    if !r.members.is_empty() && r.reason.is_empty() {
        t += &member_table(r);
        let _ = writeln!(t, "{} of {} slots in use", r.members.len(), r.volume.slots);
    }
    t
}

fn member_table(status: &Status) -> String {
    let columns = [
        left("slot", 4),
        left("name", 16),
        right("inc.", 4),
        left("state", 10),
        left("heartbeat", 9),
        left("link", 4),
        left("version", 8),
        fitted("commit"),
        fitted("address"),
    ];
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
    let row = |member: &Member| {
        let own = if Some(member.slot) == status.slot { "*" } else { " " };
        [
            format!("{:>3}{own}", member.slot),
            member.name.clone(),
            member.incarnation.to_string(),
            if member.restarting {
                "restarting".into()
            } else if member.silent {
                "silent".into()
            } else {
                member.state.to_string()
            },
            or_dash(member.beat_age_ms.map(|ms| format!("{ms} ms"))),
            member.link.to_string(),
            or_dash(member.version.clone()),
            or_dash(member.commit.clone()),
            member.addr.clone(),
        ]
    };
    table::render(columns, status.members.iter().map(row))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_of_older_and_newer_daemons_are_parsed() {
        let r: Status =
            serde_json::from_str(r#"{"epoch":3,"something_new":1,"members":[{"slot":0,"name":"a"}],"leader":0,"slot":0}"#).expect("reads");
        let t = table(&r, &Replication::default(), &Protection::default(), &Ha::default());
        assert!(t.contains("coordinator a") && t.contains("  0*  a "), "{t}");
        assert!(table(&Status::default(), &Replication::default(), &Protection::default(), &Ha::default()).contains("(no label)"));
    }

    #[test]
    fn the_uuid_is_shown_with_dashes() {
        let uuid = "00112233-4455-6677-8899-aabbccddeeff";
        assert_eq!(with_dashes(&uuid.replace('-', "")), uuid);
        assert_eq!(with_dashes(uuid), uuid);
        assert_eq!(with_dashes(""), "");
    }
}
