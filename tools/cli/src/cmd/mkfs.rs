//! `luna mkfs`: creates a file system on a LUN. Before it writes, it checks that it does not overwrite other data by accident.
//!
//! Invariant: without `--force` a LUN that holds data or was found unsafe stays unchanged; without `--force --force` so does a Luna volume
//! that a host has mounted. On a terminal the command asks for confirmation.

use super::certify::content::require_empty;
use super::certify::preset::Preset;
use crate::output::terminal::bar_style;
use anyhow::{Context, Result, bail, ensure};
use luna_client::luns::content::{existing_content, keep_private, require_unused_here};
use luna_client::luns::find::uuid;
use luna_client::luns::open;
use luna_client::luns::slots;
use luna_client::size::human;
use luna_format::cluster::{BEAT_FREE, untext};
use luna_format::superblock::Superblock;
use luna_fsck::format0;
use luna_fsck::mkfs::{self, InitialSettings, MkfsOptions};
use luna_label::luns::{LunsError, VolumeLuns};
use luna_label::superblock::{self, SuperblockError};
use luna_lun::{Disk, Lun};
use std::{
    io::{IsTerminal, Read},
    path::Path,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

/// If more time has passed since the checks, they are repeated before the first write. A volume does not use a new LUN sooner.
const MAX_CHECK_AGE: Duration = Duration::from_millis(500);

/// Arguments of `luna mkfs`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  luna mkfs --label vms /dev/mapper/WWID
  luna mkfs nbd://storage/vms")]
pub struct MkfsArgs {
    #[arg(value_name = "LUN", help = super::LUN_HELP)]
    pub lun: String,
    /// Additional LUNs, for a volume that spans several
    #[arg(value_name = "LUN")]
    pub more: Vec<String>,
    /// Stripe data across the LUNs in units of 1 MiB, so that a single image gets their combined throughput
    #[arg(long, requires = "more")]
    pub stripe: bool,
    /// Volume label, up to 63 bytes
    #[arg(long, short = 'L', default_value = "")]
    pub label: String,
    /// Maximum number of hosts that can mount the volume at the same time, 1 to 64; cannot be changed later
    #[arg(long, short = 'N', default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub slots: u32,
    /// How long deleted disk images are kept for 'luna undelete', or 'off'. You can change that later with 'luna tune'
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = super::tune::retention_seconds)]
    pub undelete: u32,
    /// Use a LUN that holds other data, or that 'luna certify' has found unsafe. Specify twice to overwrite even a mounted Luna volume, after
    /// evicting its hosts. Specify three times to overwrite a LUN of an incomplete volume that its hosts never unmounted
    #[arg(long, short = 'f', action = clap::ArgAction::Count)]
    pub force: u8,
    /// Do not ask for confirmation
    #[arg(long, short = 'y')]
    pub yes: bool,
}

/// Runs the command.
pub fn run(args: &MkfsArgs) -> Result<()> {
    mkfs::check_lun_count(1 + args.more.len())?;
    luna_client::luns::find::check_label(&args.label)?;
    let names = std::iter::once(&args.lun).chain(&args.more).map(|name| luna_client::luns::find::lun(name)).collect::<Result<Vec<_>>>()?;
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut found = examine(args, &names)?;
    let began = Instant::now();
    found.preset.require_safe(args.force > 0)?;
    if args.force == 0 {
        require_distinct_label(&args.label, &names)?;
        for name in &names {
            require_empty(name, &*open::open_one(name, true)?.disk, "nothing was written")?;
        }
    }
    confirm(args, &names.join(" and "), &found)?;
    found = examine_again(args, &names, found, began)?;
    let began = Instant::now();
    for (name, usage) in &found.used {
        let lun = open::open(name, false)?;
        let seconds = luna_exclusive::silence_ms(&*lun.disk)?.div_ceil(1000);
        eprintln!("LUN {name} is {usage}; evicting these hosts, which takes {seconds} s or more");
        luna_exclusive::evict_all(&*lun.disk, name)?;
    }
    found = examine_again(args, &names, found, began)?;
    let mut luns = Vec::new();
    for name in names {
        let lun = open::open_one(name, false)?;
        // the hosts of a volume that has given up this LUN may use it again later
        if !found.unused.iter().any(|unused| unused == name) {
            luna_exclusive::fence_others_here(&*lun.disk, name)?;
        }
        keep_private(Path::new(name));
        luns.push((lun, name.to_owned()));
    }
    make(args, &luns, &found.preset)
}

/// Fails if the new volume would make a `LABEL=` in this host's fstab ambiguous, so that the next boot might mount the wrong one.
fn require_distinct_label(label: &str, luns: &[&str]) -> Result<()> {
    let source = format!("LABEL={label}");
    let is_in_fstab = luna_client::fstab::read().unwrap_or_default().iter().any(|entry| entry.source == *source);
    if !is_in_fstab || !luns.iter().any(|lun| lun.starts_with("/dev/")) {
        return Ok(());
    }
    let others = luna_client::luns::find::others_with(label, "").unwrap_or_default().join(", ");
    ensure!(
        others.is_empty(),
        "/etc/fstab mounts {source}, which is the volume on {others}; nothing was written. Choose another label, or use --force"
    );
    Ok(())
}

/// What is on the LUNs.
#[derive(Default)]
struct Contents {
    /// LUNs with a volume whose hosts must be evicted at first, and what these do.
    used: Vec<(String, String)>,
    /// LUNs that were given to a volume, which does not use them.
    unused: Vec<String>,
    texts: Vec<String>,
    bytes: u64,
    preset: Preset,
}

/// Looks at the LUNs, and fails if one of them must not be overwritten. Writes nothing.
fn examine(args: &MkfsArgs, names: &[&str]) -> Result<Contents> {
    let mut found = Contents::default();
    for (n, name) in names.iter().enumerate() {
        ensure!(!names[..n].contains(name), "{name} is given twice");
        require_unused_here(name)?;
        let lun = open::open_one(name, true)?;
        found.bytes += lun.disk.geometry().size_bytes;
        let unreadable = || format!("cannot read LUN {name}");
        if luna_certify::mark::is_set(&*lun.disk).with_context(unreadable)? {
            found.texts.push(require_no_certify(args, name, &*lun.disk)?);
            found.preset.add(name, luna_certify::mark::certificate(&*lun.disk).with_context(unreadable)?);
            continue;
        }
        let content = existing_content(&*lun.disk).with_context(unreadable)?;
        let verdict = match content {
            None => luna_certify::mark::certificate(&*lun.disk).with_context(unreadable)?,
            Some(_) => super::certify::content::verdict_of_volume(&*lun.disk),
        };
        found.preset.add(name, verdict);
        let Some(content) = content else { continue };
        match users(name, &*lun.disk)? {
            Users::OfVolume(luns) => {
                let usage = require_force(args, name, &*open::open_found(&luns, name, true)?.disk, &content)?;
                found.used.extend(usage.map(|usage| ((*name).to_owned(), usage)));
            }
            Users::NoHost => {
                let what = "but that volume does not use this LUN; nothing was written; use --force to overwrite it";
                ensure!(args.force > 0, "LUN {name} holds {content}, {what}");
                found.unused.push((*name).to_owned());
            }
            Users::NotKnown(error) => require_force_alone(args, (name, &content), &*lun.disk, &error)?,
        }
        found.texts.push(content);
    }
    Ok(found)
}

/// Fails if hosts certify the LUN, or if `--force` is missing. Returns what it holds.
fn require_no_certify(args: &MkfsArgs, lun: &str, disk: &dyn Disk) -> Result<String> {
    let content = "an unfinished run of luna certify";
    super::certify::content::require_no_run(lun, disk, "nothing was written")?;
    ensure!(
        args.force > 0,
        "LUN {lun} holds {content}; nothing was written. Run it again to get a verdict, or use --force to overwrite it"
    );
    Ok(content.into())
}

/// Looks again if time has passed: a host may have mounted what is there, or a volume may have taken one of the LUNs.
fn examine_again(args: &MkfsArgs, names: &[&str], found: Contents, since: Instant) -> Result<Contents> {
    if since.elapsed() <= MAX_CHECK_AGE {
        return Ok(found);
    }
    let now = examine(args, names)?;
    // evicted hosts still count as not unmounted
    let is_same = now.texts == found.texts && now.used.iter().all(|(name, _)| found.used.iter().any(|one| one.0 == *name));
    let what = "the content has changed since this command started, so nothing was overwritten; try again";
    ensure!(is_same, "{}: {what}", names.join(" and "));
    Ok(now)
}

/// Who may use what is on a LUN.
enum Users {
    /// The hosts of its volume, all of whose LUNs were found.
    OfVolume(VolumeLuns),
    /// A volume has left this LUN, or was about to take it.
    NoHost,
    /// It is a part of a volume that cannot be used with it on this host, so there may be no log.
    NotKnown(LunsError),
}

fn users(lun: &str, disk: &dyn Disk) -> Result<Users> {
    let own = luna_label::luns::label(disk)?.and_then(|label| label.id());
    Ok(match luna_label::luns::find(&lun.parse()?, &[]) {
        Ok(found) if found.map.as_ref().is_some_and(|map| own.and_then(|id| map.number_of(&id)).is_none()) => Users::NoHost,
        Ok(found) => Users::OfVolume(found),
        Err(error) => Users::NotKnown(error),
    })
}

/// Fails if hosts may use this LUN, or if `--force` is missing. `why`: its volume cannot be used with it on this host. So this looks at
/// nothing else: hosts write their heartbeats to all LUNs of a volume.
fn require_force_alone(args: &MkfsArgs, (lun, content): (&str, &str), disk: &dyn Disk, why: &LunsError) -> Result<()> {
    let refused = |usage: &str| format!("LUN {lun} holds part of {content}{usage}; nothing was written");
    if let Ok((id, sb)) = superblock::read_superblock(disk) {
        if let Some(usage) = luna_exclusive::in_use(disk, id, &sb)? {
            bail!("{}. Unmount it there first", refused(&format!(", {usage}")));
        }
        // without one of its LUNs, a volume waits, and then its hosts write no heartbeats to the others
        let beats = slots::beats(disk, id, &sb)?;
        let waiting: Vec<String> = beats.iter().filter(|(_, b)| b.state != BEAT_FREE).map(|(_, b)| untext(&b.name)).collect();
        let advice = "If the volume is lost, unmount it there or power off these hosts, then use --force --force --force to overwrite it";
        ensure!(
            !matches!(why, LunsError::Missing { .. }) || waiting.is_empty() || args.force > 2,
            "{}. {advice}",
            refused(&format!(", other parts are missing, and {} may be waiting for them", waiting.join(", ")))
        );
    }
    ensure!(args.force > 1, "{}. {why}. If no host is using or repairing it, use --force --force to overwrite it", refused(""));
    Ok(())
}

/// Fails if `--force` is missing for what the LUN holds. Returns which hosts must be evicted before the volume is overwritten: those that
/// use it, and those that did not unmount it, because they may be suspended and continue.
fn require_force(args: &MkfsArgs, lun: &str, disk: &dyn Disk, content: &str) -> Result<Option<String>> {
    let refused = |usage: &str| format!("LUN {lun} holds {content}{usage}; nothing was written");
    let (id, sb) = match superblock::read_superblock(disk) {
        Ok(found) => found,
        // no host can mount a volume with a damaged superblock
        Err(SuperblockError::Damaged { .. } | SuperblockError::Foreign { .. }) => {
            ensure!(args.force > 0, "{}; use --force to overwrite it", refused(""));
            return Ok(None);
        }
        Err(e @ SuperblockError::Lun(_)) => return Err(e.into()),
        Err(e @ SuperblockError::Format0 { .. }) => {
            // this version cannot evict its hosts; if it needs a repair, none can mount it
            let usage = format0::Volume::open(disk).map_or(Ok(None), |volume| luna_exclusive::mounted_format0(&volume))?;
            if let Some(usage) = usage {
                bail!("{}. Unmount it there first", refused(&format!(", {usage}")));
            }
            ensure!(args.force > 1, "{e}; nothing was written. If its files are not needed, use --force --force to overwrite it");
            return Ok(None);
        }
        // this version cannot read the volume, so it cannot tell whether hosts have it mounted
        Err(e) => {
            ensure!(args.force > 1, "{e}; nothing was written. If no host uses it, use --force --force to overwrite it");
            return Ok(None);
        }
    };
    let repairer = luna_exclusive::repairer(disk, id)?;
    let host = repairer.as_deref().unwrap_or_default();
    ensure!(repairer.is_none(), "{}; wait for the repair or stop it", refused(&format!(", being repaired right now by {host}")));
    let in_use = luna_exclusive::mounted(disk, id, &sb)?;
    if let Some(usage) = &in_use {
        let advice = "unmount it there, or evict these hosts and overwrite it with --force --force";
        ensure!(args.force > 1, "{}; {advice}", refused(&format!(", {usage}")));
    }
    ensure!(args.force > 0, "{}; use --force to overwrite it", refused(""));
    let suspended = luna_exclusive::not_unmounted(disk)?;
    Ok(in_use.or_else(|| (!suspended.is_empty()).then(|| format!("not unmounted by {}", suspended.join(", ")))))
}

fn confirm(args: &MkfsArgs, luns: &str, found: &Contents) -> Result<()> {
    if args.yes || !std::io::stdin().is_terminal() {
        return Ok(());
    }
    let holds = if found.texts.is_empty() { String::new() } else { format!(", which holds {}", found.texts.join(" and ")) };
    ensure!(super::user_agrees(&format!("Create a file system on {luns} ({}){holds}?", human(found.bytes)))?, "nothing was written");
    Ok(())
}

fn make(args: &MkfsArgs, luns: &[(Lun, String)], preset: &Preset) -> Result<()> {
    let begin = Instant::now();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let options = MkfsOptions {
        label: args.label.clone(),
        slots: args.slots,
        volume: random()?,
        hash_key: random()?,
        link_secret: random()?,
        now_ns: i64::try_from(now.as_nanos()).unwrap_or(0),
    };
    let bar = indicatif::ProgressBar::new(1).with_style(bar_style("creating"));
    let (compat, cluster) = preset.for_volume();
    let settings = InitialSettings { cluster, retention_seconds: args.undelete };
    let mut progress = |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    };
    let made = match luns {
        [(lun, _)] => mkfs::plan(&*lun.disk, &options).and_then(|sb| {
            mkfs::make_with(&*lun.disk, &options, (Superblock { compat: sb.compat | compat, ..sb }, settings), &mut progress)
        }),
        several => mkfs::run_over(several, &options, (args.stripe, compat, settings), &mut progress),
    };
    bar.finish_and_clear();
    let names: Vec<&str> = luns.iter().map(|l| l.1.as_str()).collect();
    let names = names.join(" and ");
    let made = made.with_context(|| format!("cannot create a file system on {names}"))?;
    for (lun, name) in luns {
        luna_label::devices::record_original(&*lun.disk, &name.parse()?)
            .with_context(|| format!("cannot record the identity of {name}"))?;
    }
    let sb = &made.sb;
    let journal = human(sb.journal_blocks * luna_format::BLOCK_U64);
    let label = if args.label.is_empty() { "no label" } else { &args.label };
    println!("volume {} ({label}) on {names}", uuid(&options.volume));
    println!(
        "{} in {} allocation groups, {} slots with a journal of {journal} each, {} free for files; {:.2} s",
        human(made.total_bytes),
        sb.ag_count,
        sb.slots,
        human(made.free_bytes),
        begin.elapsed().as_secs_f64()
    );
    preset.print();
    let others = luna_client::luns::find::others_with(&args.label, &uuid(&options.volume)).unwrap_or_default();
    if !others.is_empty() {
        let label = &args.label;
        let others = others.join(", ");
        eprintln!(
            "luna: warning: another volume has this label too ({others}), so LABEL={label} is ambiguous; change it with 'luna tune DIR label=NAME'"
        );
    }
    Ok(())
}

/// Random bytes for ids and secrets.
pub(super) fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    std::fs::File::open("/dev/urandom").and_then(|mut f| f.read_exact(&mut bytes)).context("cannot read /dev/urandom")?;
    Ok(bytes)
}
