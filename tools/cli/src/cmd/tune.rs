//! `luna tune`: shows and changes the settings that apply to all hosts of a volume. Most are stored in the membership records, so every
//! host learns of a change when it reads the next record. Those of [`Monitoring`] are a file on the volume.
//!
//! Invariant: all values are checked against their ranges before the first one is changed.

use crate::cmd::patience::Patience;
use crate::output::print_json;
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use luna_client::escape::escaped;
use luna_client::lun_check::require_lun;
use luna_client::luns::find;
use luna_client::settings::{FENCES, in_words};
use luna_client::{daemon, duration, mounts};
use luna_control::{
    Command, Status,
    reply::Labeled,
    status::{self, Timing},
};
use luna_format::cluster::{DEFAULT_RETENTION_SECONDS, FENCE_EXACT, MAX_RETENTION_SECONDS, RETENTION_KEY, Settings};
use luna_health::settings::{Monitoring, Recipient};
use luna_inventory::jobs::JobStore;
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Each setting with its default, and its effect. `docs/reference/options.md` is generated from this.
pub const SETTINGS: [(&str, &str); 9] = [
    (
        "fence=exact",
        "How to fence on a LUN without persistent reservations. 'exact' uses fence_cmd. 'lease' only waits, so a late write from a failed \
         host may overwrite newer data. 'watchdog' can be set only by a mount option",
    ),
    (
        "lease=12s",
        "A host that answers nobody is evicted after this long without a heartbeat, if another host waits for it or the storage cannot \
         fence it (6s to 5min)",
    ),
    (
        "failover=75s",
        "Replaces the lease while no other host waits, and for a SAN host that still responds on the network (5s to 1h). The default \
         applies only where the storage fences",
    ),
    ("beat=400ms", "Heartbeat interval (100ms to 5s); at most 1/15 of the lease"),
    (
        "undelete=24h",
        "How long deleted disk images are kept for 'luna undelete', for example 7d; JSON output has it in seconds. \
         'off' frees the images that are kept now",
    ),
    ("low_space=15%", "With less free space, the volume is DEGRADED (1% to 99%)"),
    (
        "notify=root",
        "Who gets the messages of 'luna notify': mail addresses with commas between them, or the absolute path of a program that every \
         host has. With 'off', they go only to the journal",
    ),
    (
        "level=9",
        "Feature level. A mount sets the level that this release needs. It cannot be lowered, and a release that lacks it cannot mount the \
         volume",
    ),
    (
        "label=",
        "Volume label for LABEL= in fstab and on the command line; up to 63 bytes. An empty value removes it. It is refused if this host \
         sees another volume with that label. Update /etc/fstab on every host as well, writing spaces as \\040",
    ),
];

const TUNE_HELP: &str = "Write times as 400ms, 30s, 2min or 1h; a bare number means seconds, but undelete needs a unit. The value 'default' resets any setting except level and \
label. Settings are stored on the LUN and reach every host within 1 s; a running luna-notify needs up to 15 s.

Examples:
  luna tune /srv/vms
  luna tune /srv/vms lease=30s
  luna tune /srv/vms label=vms";

fn help() -> String {
    format!("Settings, with their defaults:\n{}{TUNE_HELP}", crate::help::layout::definitions(SETTINGS))
}

/// Arguments of `luna tune`.
#[derive(Debug, Args)]
#[command(after_help = help())]
pub struct TuneArgs {
    /// Mount point of the volume [default: the only Luna mount on this host]
    pub dir: Option<PathBuf>,
    /// Settings to change, for example lease=30s. If none is given, the current settings are printed
    #[arg(value_name = "KEY=VALUE")]
    pub settings: Vec<String>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub patience: Patience,
}

/// Time limit for a new label: the daemon may wait for a command of another host.
const LABEL_TIMEOUT: Duration = Duration::from_mins(1);

/// systemd aborts a mount after 90 s by default, and recovering the failed hosts takes a few of those seconds.
const MAX_MOUNT_WAIT_MS: u64 = 80_000;

/// What the arguments ask for.
#[derive(Debug, Default, PartialEq, Eq)]
struct Changes<'a> {
    settings: Vec<(&'a str, u32)>,
    label: Option<&'a str>,
    notify: Option<Recipient>,
    low_space: Option<u8>,
}

impl<'a> Changes<'a> {
    fn parse(texts: impl Iterator<Item = &'a str>) -> Result<Self> {
        let mut me = Self::default();
        for text in texts {
            let (key, value) = text.split_once('=').unwrap_or_default();
            let is_default = value.trim().eq_ignore_ascii_case("default");
            match key.trim().to_ascii_lowercase().as_str() {
                "label" => me.label = Some(value),
                "notify" if is_default => me.notify = Some(Monitoring::default().notify),
                "notify" => me.notify = Some(value.to_owned().try_into()?),
                "low_space" if is_default => me.low_space = Some(Monitoring::default().low_space),
                "low_space" => me.low_space = Some(Monitoring::parse_low_space(value)?),
                _ => me.settings.push(parse(text)?),
            }
        }
        Ok(me)
    }
}

/// The output of `--json`.
#[derive(Serialize)]
struct SettingsJson<'a> {
    #[serde(flatten)]
    settings: &'a luna_control::status::Settings,
    #[serde(flatten)]
    monitoring: &'a Monitoring,
    label: &'a str,
}

/// Runs the command.
pub fn run(args: &TuneArgs) -> Result<()> {
    // luna tune lease=30s
    let only = args.dir.as_deref().and_then(Path::to_str).filter(|text| text.split_once('=').is_some_and(|(key, _)| !key.contains('/')));
    let mount = mounts::chosen(args.dir.as_deref().filter(|_| only.is_none()))?;
    let mut changes = Changes::parse(only.into_iter().chain(args.settings.iter().map(String::as_str)))?;
    let is_change = changes != Changes::default();
    // Check the LUN first: a change that has reached the daemon takes effect later, even if this command has exited.
    let _lun = is_change.then(|| require_lun(&mount, Some(args.patience.into()))).transpose()?;
    let status = || daemon::status(&mount.dir);
    // check all new values together before the first change
    let mut settings = Settings::default();
    let before = status()?;
    for (key, ..) in Settings::KEYS {
        let _ = settings.set(key, before.setting(key));
    }
    for (key, value) in &changes.settings {
        ensure!(matches!(*key, "level" | RETENTION_KEY) || settings.set(key, u64::from(*value)), "{}", range(key));
    }
    if let Some(label) = changes.label {
        find::check_label(label)?;
        let others = find::others_with(label, &before.volume.id)?;
        ensure!(others.is_empty(), "another volume has the label '{label}': {}; choose another one", others.join(", "));
    }
    if let Some(recipient @ Recipient::Program(path)) = &changes.notify {
        ensure!(mounts::holding(path)?.is_none(), "{} is on a Luna volume, so it could not report its loss", escaped(path));
        recipient.program()?;
    }
    if let Some(Recipient::Mail(addresses)) = &changes.notify {
        for name in addresses.iter().filter(|name| name.contains('.') && !name.contains('@')) {
            luna_client::progress::warn(format!("mail will go to the local user {name}; a program needs its absolute path"));
        }
    }
    // only the daemon can check the level, so that comes first: a refused one must change nothing
    changes.settings.sort_by_key(|(key, _)| *key != "level");
    for (key, value) in changes.settings {
        daemon::ask::<status::Settings>(&mount.dir, &Command::Set { key: key.into(), value })?;
    }
    if let Some(label) = changes.label {
        daemon::ask_recent::<Labeled>(&mount.dir, &Command::Label(label.into()), LABEL_TIMEOUT)?;
    }
    let changes_monitoring = changes.notify.is_some() || changes.low_space.is_some();
    if changes_monitoring {
        Monitoring::change(&JobStore::holding(&mount.dir)?.0, changes.notify, changes.low_space)?;
    }
    let status = status()?;
    if is_change {
        warn_of_long_mounts(&status.timing);
    }
    if !changes_monitoring {
        // This renews the host's copy of those settings, unless the volume is blocked.
        luna_health::replication::query::of(&mount.dir, &status);
    }
    show(&status, args.json);
    Ok(())
}

fn show(status: &Status, is_json: bool) {
    let monitoring = Monitoring::remembered(&status.volume.id);
    if is_json {
        print_json(&SettingsJson { settings: &status.settings, monitoring: &monitoring, label: &status.volume.label });
        return;
    }
    println!("fence={}", in_words("fence", status.setting("fence")));
    for (key, now) in [("lease", status.timing.lease), ("failover", status.timing.failover), ("beat", status.timing.beat)] {
        let time = |ms: u64| if ms.is_multiple_of(1000) { format!("{}s", ms / 1000) } else { format!("{ms}ms") };
        match (status.setting(key), now) {
            (0, 0) => println!("{key}=default"),
            (0, ms) => println!("{key}=default ({})", time(ms)),
            (ms, _) => println!("{key}={}", time(ms)),
        }
    }
    println!("{RETENTION_KEY}={}", in_words(RETENTION_KEY, status.setting(RETENTION_KEY)));
    println!("low_space={}%", monitoring.low_space);
    println!("notify={}", escaped(monitoring.notify.to_string()));
    let possible = status.members.iter().filter_map(|m| m.level).min().unwrap_or(1);
    let support = if status.standalone.is_some() { String::new() } else { format!(" (all hosts support level {possible})") };
    println!("level={}{support}", status.setting("level").max(1));
    println!("label={}", status.volume.label);
}

/// A mount waits until failed hosts can no longer write, or for the path failover timeout. Either can exceed systemd's mount timeout.
fn warn_of_long_mounts(timing: &Timing) {
    let ms = timing.wait.max(timing.failover);
    if ms > MAX_MOUNT_WAIT_MS {
        eprintln!(
            "luna: after a failure, a mount may now wait for {} s; make sure that x-systemd.mount-timeout in /etc/fstab is longer (systemd's default: 90 s)",
            ms.div_ceil(1000)
        );
    }
}

/// The error for a value outside the range of its setting.
fn range(key: &str) -> String {
    let (min, max) = Settings::KEYS.iter().find(|k| k.0 == key).map_or((0, 0), |k| (k.1, k.2));
    let also = if matches!(key, "lease" | "beat") { ", and lease must be at least 15 times beat" } else { "" };
    format!("{key} must be {} s to {} s{also}; nothing was changed", f64::from(min) / 1000.0, f64::from(max) / 1000.0)
}

/// Parses a value of the setting `undelete`; 0 stands for off.
pub(super) fn retention_seconds(value: &str) -> Result<u32> {
    match value.trim().to_ascii_lowercase().as_str() {
        "default" => Ok(DEFAULT_RETENTION_SECONDS),
        word if luna_client::switch::is_off(word) => Ok(0),
        _ => {
            let seconds = crate::values::long_time(value).ok().and_then(|time| u32::try_from(time.as_secs()).ok());
            let valid = seconds.filter(|seconds| (1..=MAX_RETENTION_SECONDS).contains(seconds));
            valid.with_context(|| format!("undelete must be off, or a time with its unit from 1s to 365d such as 24h, not '{value}'"))
        }
    }
}

/// Converts `KEY=VALUE` to the numbers that the daemon expects; times in milliseconds, but `undelete` in seconds.
fn parse(text: &str) -> Result<(&str, u32)> {
    let (key, value) = text.split_once('=').with_context(|| format!("'{text}' is not KEY=VALUE"))?;
    let mut keys = Settings::KEYS.iter().map(|(known, ..)| *known).chain([RETENTION_KEY]);
    let key = keys.find(|known| known.eq_ignore_ascii_case(key.trim())).unwrap_or(key);
    let number = match (key, value.trim().to_ascii_lowercase().as_str()) {
        ("fence", "watchdog") => {
            bail!("fence=watchdog can be set only while no host has the volume mounted: luna mount -o fence=watchdog LUN DIR")
        }
        ("fence", "default") => FENCE_EXACT,
        ("fence", word) => FENCES.iter().find(|f| f.0 == word).with_context(|| format!("fence must be exact or lease, not '{word}'"))?.1,
        ("lease" | "failover" | "beat", "default") => 0,
        ("lease" | "failover" | "beat", _) => {
            let time =
                duration::parse(value).map_err(|_| anyhow::anyhow!("{key}: invalid time '{value}'; examples: 30s, 2min, default"))?;
            u32::try_from(time.as_millis()).ok().filter(|ms| *ms > 0).with_context(|| range(key))?
        }
        (RETENTION_KEY, _) => retention_seconds(value)?,
        ("level", level) => level.parse().with_context(|| format!("level: '{level}' is not a number; example: 9"))?,
        _ => bail!("unknown setting '{key}'; the settings are fence, lease, failover, beat, undelete, low_space, notify, level and label"),
    };
    Ok((key, number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_parsed() {
        assert_eq!(parse("lease=30s").expect("reads"), ("lease", 30_000));
        assert_eq!(parse("lease=30").expect("reads"), ("lease", 30_000));
        assert_eq!(parse("lease=2min").expect("reads"), ("lease", 120_000));
        assert_eq!(parse("beat=400ms").expect("reads"), ("beat", 400));
        assert_eq!(parse("failover=1h").expect("reads"), ("failover", 3_600_000));
        assert_eq!(parse("failover=default").expect("reads"), ("failover", 0));
        assert_eq!(parse("fence=lease").expect("reads"), ("fence", 1));
        assert_eq!(parse("undelete=7d").expect("reads"), ("undelete", 604_800));
        assert_eq!(parse("undelete=default").expect("reads"), parse("undelete=24h").expect("reads"));
        assert_eq!(parse("undelete=off").expect("reads"), ("undelete", 0));
        let changes = Changes::parse(["label=vms", "level=4"].into_iter()).expect("reads");
        assert_eq!(changes, Changes { settings: vec![("level", 4)], label: Some("vms"), ..Changes::default() });
        for bad in
            ["lease", "lease=x", "lease=0", "size=3s", "fence=none", "fence=watchdog", "undelete=on", "undelete=5ms", "undelete=366d"]
        {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
