//! `luna send`: its arguments and output.

use crate::cmd::overrides::OVERRIDES;
use crate::values;
use anyhow::{Result, anyhow};
use luna_client::escape::{escaped, json_line};
use luna_client::failure::one_line;
use luna_client::local_time::{from_unix_ms, now_ms};
use luna_client::size::human;
use luna_replication::rules::retention::MAX_KEEP_DAYS;
use luna_replication::send::{Delivered, Event, SendOptions, Target, send};
use std::{io::Write, path::PathBuf, time::Duration};

/// Arguments of `luna send`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Takes a crash-consistent recovery point of the images, and sends it to a Luna volume on another site over ssh. After the \
first copy, only changes are sent, and an interrupted transfer resumes. Run 'luna replica failover DIR' on the other site to fail over.

To send recovery points regularly, use 'luna protect DIR --replicate HOST:DIR'.

Exit status: 0 on success, 1 on failure, 3 if an administrator must decide, for example because the other site has taken over.

Examples:
  luna send /srv/vms/images/100 --to root@kvm-b1:/srv/vms/replica/100
  luna send /srv/vms/web.raw --to /srv/vms/replica/web \\
      --via 'pv -qL 20M | ssh -C kvm-b1 luna receive'"
)]
pub struct SendArgs {
    /// The images of one VM (up to 32), or a directory with them. In a directory, hidden files, snapshots and auxiliary volumes are skipped
    #[arg(required = true, value_name = "IMAGE")]
    pub images: Vec<PathBuf>,
    /// The replica directory on the other site. Repeat it for further hosts of that site, which are tried in turn
    #[arg(long, required = true, value_name = "[USER@]HOST:DIR", value_parser = parse_target)]
    pub to: Vec<Target>,
    /// The replica directory on this volume [default: the same path as on the other site]
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// How many days of recovery points the other site keeps from now on [default: unchanged; at first 7]
    #[arg(long, value_name = "DAYS", value_parser = parse_keep_days)]
    pub keep: Option<u32>,
    /// A shell command that leads to 'luna receive', instead of ssh. Then --to is only the directory
    #[arg(long, value_name = "COMMAND")]
    pub via: Option<String>,
    /// Compare all data with the other site, and send what is wrong there
    #[arg(long)]
    pub check: bool,
    /// Make this site the primary one, even if the other site has newer data. Stop the VM and its replication there first
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    pub claim: bool,
    /// Accept an image even if its VM writes to an overlay on it, whose data the copy then lacks
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    pub ignore_overlays: bool,
    /// Confirm that the disks which have left the set are gone on purpose
    #[arg(long)]
    pub acknowledge: bool,
    /// Send the last recovery point of a planned failover: refuse images that are in use, and give up the primary role
    #[arg(long = "final")]
    pub is_final: bool,
    /// Consider the link broken after this much silence, from 1s to 1h
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_timeout)]
    pub timeout: Duration,
    /// Print one line of JSON for each recovery point or failure
    #[arg(long)]
    pub json: bool,
}

pub(super) fn parse_keep_days(text: &str) -> Result<u32> {
    values::days(text, MAX_KEEP_DAYS)
}

fn parse_target(text: &str) -> Result<Target> {
    let targets = values::replication_targets(text);
    anyhow::ensure!(targets.len() == 1, "these are several targets; write --to {}", targets.join(" --to "));
    Target::parse(text)
}

fn at_most(time: Duration, max_seconds: u64) -> Result<Duration> {
    let is_in_range = (Duration::from_secs(1)..=Duration::from_secs(max_seconds)).contains(&time);
    if is_in_range { Ok(time) } else { Err(anyhow!("it must be between 1s and {}", luna_client::duration::in_whole_units(max_seconds))) }
}

pub fn parse_interval(text: &str) -> Result<Duration> {
    at_most(values::long_time(text)?, 86_400)
}

fn parse_timeout(text: &str) -> Result<Duration> {
    at_most(luna_client::duration::parse(text)?, 3600)
}

/// Runs the command.
pub fn run(args: &SendArgs) -> Result<()> {
    for target in &args.to {
        let problem = match (&target.host, &args.via) {
            (None, None) => format!("--to {target} names no host; use --to HOST:{target}, or --via"),
            (Some(_), Some(_)) => format!("with --via, --to is only the directory: --to {}", target.directory),
            _ => continue,
        };
        return Err(clap::Error::raw(clap::error::ErrorKind::ValueValidation, escaped(problem) + "\n").into());
    }
    let options = SendOptions {
        images: args.images.clone(),
        targets: args.to.clone(),
        directory: args.dir.clone(),
        interval: None,
        keep_days: args.keep,
        via: args.via.clone(),
        checks: args.check,
        claims: args.claim,
        ignores_overlays: args.ignore_overlays,
        acknowledges: args.acknowledge,
        is_final: args.is_final,
        timeout: args.timeout,
    };
    let result = send(&options, &|event| match event {
        Event::Delivered(delivered) => print_delivery(args, &delivered),
        Event::Failed(error) => print_failure(args, error, "; trying the next host"),
    });
    if let Err(error) = &result
        && args.json
    {
        print_failure(args, error, "");
    }
    if result.is_ok() && args.is_final {
        // Only root can read the policies, and their next round would find out too.
        let _ = luna_protect::handover::note_final_send(&args.images[0]);
    }
    if result.is_ok() && args.is_final && !args.json {
        println!("This site is no longer the primary one. Keep the VM off here, and run 'luna replica failover DIR' at the other site.");
    }
    result
}

/// One line of the JSON output. A failure has only its time and its error.
#[derive(Default, serde::Serialize)]
struct EventJson {
    time: String,
    recovery_point: Option<String>,
    images: Option<usize>,
    changed_bytes: Option<u64>,
    sent_bytes: Option<u64>,
    repaired_bytes: Option<u64>,
    lag_seconds: Option<f64>,
    error: Option<String>,
}

fn print_delivery(args: &SendArgs, Delivered { point, counts, sent_bytes, is_resumed, is_checked }: &Delivered) {
    let lag_seconds = now_ms().saturating_sub(point.time_ms).max(0) as f64 / 1000.0;
    let images = point.images.len();
    let mut text = format!(
        "{}: {images} image{}, {} changed, {} sent, lag {lag_seconds:.1} s",
        point.name,
        if images == 1 { "" } else { "s" },
        human(counts.changed_bytes),
        human(*sent_bytes)
    );
    if *is_resumed {
        text += " (resumed)";
    } else if counts.repaired_bytes > 0 {
        text += &format!("; {} was wrong on the target, and is right in this recovery point", human(counts.repaired_bytes));
    } else if *is_checked && counts.is_damage_unknown {
        text += "; this recovery point is verified, but some images had no earlier one to check";
    } else if *is_checked {
        text += "; all data was compared, and nothing was wrong in the unchanged parts";
    }
    let values = EventJson {
        recovery_point: Some(point.name.clone()),
        images: Some(images),
        changed_bytes: Some(counts.changed_bytes),
        sent_bytes: Some(*sent_bytes),
        repaired_bytes: Some(counts.repaired_bytes),
        lag_seconds: Some(lag_seconds),
        ..EventJson::default()
    };
    print(args, &text, values);
}

fn print_failure(args: &SendArgs, error: &anyhow::Error, next_step: &str) {
    let values = EventJson { error: Some(one_line(error)), ..EventJson::default() };
    print(args, &format!("{}{next_step}", one_line(error)), values);
}

fn print(args: &SendArgs, text: &str, mut values: EventJson) {
    values.time = format!("{:.3}", jiff::Timestamp::now());
    let line = if args.json { json_line(&values) } else { format!("{}  {text}", from_unix_ms(now_ms()).unwrap_or_default()) };
    // Replication goes on even if its log is closed or full.
    let _ = writeln!(std::io::stdout(), "{line}");
}
