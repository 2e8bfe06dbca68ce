//! `luna fsck`: checks a volume and repairs it. The exit codes are those of fsck(8).
//!
//! Each finding is one line: code, severity, place, expected and found values. Each repair is one line: what was changed and what was lost.
//! `docs/reference/fsck-codes.md` explains every code.
//!
//! - `-n` only checks. If a mounted volume has findings, it checks again, and reports only those that recur.
//! - `-p` (at boot) does a quick check first, and a full check only if that finds a reason. It repairs only if all repairs are safe.
//! - `-y` makes all repairs. Only it takes back a LUN that was overwritten (`fsck_rescue`).
//!
//! Invariant: with `-n` the LUN is opened read-only. Otherwise nothing is written before no host uses the volume (`exclusive`).

use super::fsck_json::{CheckJson, PreviewJson, QuickJson, RepairsJson};
use super::fsck_overwrite::{self, Preview};
use super::fsck_rescue;
use crate::output::terminal::bar_style;
use anyhow::{Context, Result};
use luna_client::escape::json_line;
use luna_client::luns::open;
use luna_client::size::human;
use luna_fsck::check::online::{self, Verdict};
use luna_fsck::check::{self, CheckOptions, Finding, Progress, Quick, Severity, Summary};
use luna_fsck::partitions::ForeignPartitions;
use luna_fsck::repair::{self, Did, Event, Level, Outcome, RepairError, RepairOptions};
use luna_fsck::rescue::Rescue;
use luna_label::identity::Origin;
use luna_lun::{Disk, LunSpec};
use std::{collections::BTreeMap, io::Write, sync::Arc, time::Duration};

/// fsck(8): no errors.
pub const CLEAN: u8 = 0;
/// fsck(8): errors corrected.
pub const CORRECTED: u8 = 1;
/// fsck(8): errors left uncorrected.
pub const LEFT: u8 = 4;
/// fsck(8): operational error.
pub const OPERATIONAL: u8 = 8;
/// fsck(8): usage or syntax error.
pub const USAGE: u8 = 16;

/// Interval for checking whether another host has finished its repair.
const POLL: Duration = Duration::from_secs(1);
/// Findings of one code that a check prints; further ones are only counted.
const MAX_LINES: u64 = 1000;
/// Findings of one code that the checks of a mounted volume compare.
const MAX_COMPARED: u64 = 100_000;
/// The check of a mounted volume takes at most one part in this many of the available memory, which VMs may need.
const MEMORY_DIVISOR: u64 = 4;

/// Arguments of `luna fsck`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(
    after_help = "Exit status, as fsck(8): 0 no errors, 1 errors repaired, 4 errors left, 8 operational error or no verdict, 16 usage error.

Examples:
  luna fsck -n LABEL=vms      # check, even while the volume is mounted
  luna fsck -n /srv/vms       # the same, given the mount point
  luna fsck -p LABEL=vms      # repair only if nothing would be lost"
)]
pub struct FsckArgs {
    #[arg(value_name = "LUN", help = super::LUN_WITH_DIR_HELP)]
    pub lun: String,
    /// Check only, never write. On a mounted volume, it pauses no guest, and reports only errors that further checks confirm
    #[arg(short = 'n', conflicts_with_all = ["preen", "yes"])]
    pub no_write: bool,
    /// Repair only if all repairs are safe (no data loss, no choice); otherwise change nothing. Skips a cleanly unmounted volume on which no host
    /// has seen damage. Waits while another host repairs the volume
    #[arg(short = 'p', visible_short_alias = 'a', conflicts_with = "yes")]
    pub preen: bool,
    /// Repair all errors, and print what each repair loses
    #[arg(short = 'y')]
    pub yes: bool,
    /// Another LUN of the volume, if it is not found automatically or its start was overwritten; may be repeated
    #[arg(short = 'o', value_name = "lun=LUN", value_delimiter = ',', value_parser = parse_lun_option)]
    pub more_luns: Vec<LunSpec>,
    /// The same as -o lun=LUN
    #[arg(long = "lun", value_name = "LUN", value_parser = parse_lun)]
    pub named_luns: Vec<LunSpec>,
    /// With -y, recover the volume without asking, even if its LUN now holds another file system or cannot be verified
    #[arg(long, requires = "yes")]
    pub force: bool,
    /// The volume to recover, if an overwritten LUN holds the remains of several
    #[arg(long, value_name = "UUID", value_parser = fsck_rescue::parse_uuid)]
    pub uuid: Option<luna_format::VolumeId>,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

fn parse_lun_option(option: &str) -> Result<LunSpec> {
    parse_lun(option.strip_prefix("lun=").context("the only option is lun=LUN")?)
}

fn parse_lun(text: &str) -> Result<LunSpec> {
    Ok(luna_client::luns::find::lun(text)?.parse()?)
}

/// The addresses of all LUNs of the volume.
fn addresses(args: &FsckArgs) -> Result<Vec<LunSpec>> {
    Ok(open::find_luns(&args.lun, &args.more_luns)?.specs.into_iter().flatten().collect())
}

/// Runs the command. Returns the exit code.
pub fn run(args: &FsckArgs) -> u8 {
    let by_lun = |lun| check(&FsckArgs { lun, more_luns: [&args.more_luns[..], &args.named_luns].concat(), ..args.clone() });
    match luna_client::luns::find::lun_or_mount(&args.lun).and_then(by_lun) {
        Ok(code) => code,
        Err(e) => {
            eprintln!("luna: {}", luna_client::failure::one_line(&e));
            OPERATIONAL
        }
    }
}

fn check(args: &FsckArgs) -> Result<u8> {
    let repairs = args.preen || args.yes;
    let mut rescued = Rescued::default();
    if let Some(rescue) = fsck_rescue::plan(&args.lun, &args.more_luns, args.uuid)? {
        rescued.findings = rescue.steps.iter().map(|step| step.finding.clone()).collect();
        if !args.json {
            rescued.findings.iter().for_each(|finding| line(finding));
        }
        if let Some(code) = take_back(args, &rescue, &rescued.findings)? {
            return Ok(code);
        }
        if args.yes {
            rescued.partitions = rescue.partitions;
        }
        rescued.repairs = rescue.steps.into_iter().filter(|_| args.yes).map(|step| step.repair).collect();
    }
    let lun = open::open_with(&args.lun, &args.more_luns, true)?;
    for spec in addresses(args)? {
        if let Origin::Copy(mismatch) = luna_label::devices::origin(&spec) {
            eprintln!("luna: {spec} is a copy: {mismatch}; it can be checked and repaired, but needs 'luna resignature' to be mounted");
        }
    }
    let disk = &*lun.disk;
    if repairs {
        return repair_when_free(args, disk, &rescued);
    }
    let (id, sb) = luna_label::superblock::read_superblock(disk)?;
    let Some(usage) = luna_exclusive::in_use(disk, id, &sb)? else {
        if sb.is_under_repair() {
            eprintln!("luna: {}: a repair was interrupted; no host can mount the volume until `luna fsck -y` has finished it", args.lun);
        }
        let (summary, findings) = check_volume(args, disk)?;
        let preview = preview_repair(args, &lun.disk, &summary, &ForeignPartitions::default());
        return Ok(report(args, &summary, &findings, preview.as_ref()));
    };
    anyhow::ensure!(args.no_write, "{} is {usage}; use -n to check a volume that is in use", args.lun);
    check_mounted(args, disk, &usage)
}

/// What was found and repaired before the volume could be opened.
#[derive(Default)]
struct Rescued {
    findings: Vec<Finding>,
    repairs: Vec<Did>,
    partitions: ForeignPartitions,
}

/// What `-y` would leave of a volume that shows signs of an overwrite.
fn preview_repair(args: &FsckArgs, disk: &Arc<dyn Disk>, summary: &Summary, partitions: &ForeignPartitions) -> Option<Preview> {
    if !is_overwritten(summary) {
        return None;
    }
    let explain = |error: &anyhow::Error| eprintln!("luna: {}: cannot tell what -y would recover: {error:#}", args.lun);
    fsck_overwrite::preview(disk, partitions).inspect_err(explain).ok()
}

fn is_overwritten(summary: &Summary) -> bool {
    summary.counts.keys().copied().any(fsck_overwrite::is_sign)
}

/// Handles a volume that was overwritten. Returns the exit code, or `None` if the ordinary check or repair follows.
fn take_back(args: &FsckArgs, rescue: &Rescue, found: &[Finding]) -> Result<Option<u8>> {
    let with_found = |mut summary: Summary| {
        found.iter().for_each(|finding| *summary.counts.entry(finding.code).or_default() += 1);
        summary
    };
    if !args.yes && !args.preen {
        if !args.json {
            for Did { code, text, lost, .. } in rescue.steps.iter().map(|step| &step.repair) {
                let lost = lost.as_ref().map_or_default(|lost| format!("; lost: {lost}"));
                line(&format_args!("{code} would be repaired by -y: {text}{lost}"));
            }
            rescue.doubts.iter().for_each(|doubt| line(&format_args!("-y would ask first: {doubt}")));
        }
        let (summary, findings) = check_volume(args, &*rescue.preview)?;
        let summary = with_found(summary);
        let preview = match luna_exclusive::in_use(&*rescue.preview, rescue.volume, &rescue.sb) {
            Ok(Some(usage)) => {
                eprintln!("luna: {} is {usage}, so some findings may be changes in progress; unmount it and check again", args.lun);
                None
            }
            // The overwrite may have destroyed the heartbeats.
            Ok(None) | Err(_) => preview_repair(args, &rescue.preview, &summary, &rescue.partitions),
        };
        return Ok(Some(report(args, &summary, &[found, &findings].concat(), preview.as_ref())));
    }
    let refusal = if args.yes {
        fsck_rescue::refusal(rescue, args.force)?
    } else if open::open_with(&args.lun, &args.more_luns, true).is_ok_and(|lun| matches!(check::quick(&*lun.disk), Ok(Quick::InUse(_)))) {
        return Ok(None);
    } else {
        Some("a LUN was overwritten or wiped; if the volume is still needed, run `luna fsck -y`".into())
    };
    if refusal.is_none() {
        return fsck_rescue::write(rescue, &args.lun).map(|()| None);
    }
    let outcome = Outcome { after: with_found(Summary::default()), refused: refusal, ..Outcome::default() };
    Ok(Some(report_repair(args, &outcome, found, &[])))
}

/// Repairs the volume. With `-p`, waits while another host repairs it, and then starts again with the quick check. `disk` is read-only.
fn repair_when_free(args: &FsckArgs, disk: &dyn Disk, rescued: &Rescued) -> Result<u8> {
    let repairer =
        || luna_label::superblock::read_superblock(disk).map_err(Into::into).and_then(|(id, _)| luna_exclusive::repairer(disk, id));
    loop {
        if args.preen
            && let Some(code) = check_quickly(args, disk)?
        {
            return Ok(code);
        }
        let own = luna_exclusive::open_volume(&args.lun, &args.more_luns)?;
        match luna_exclusive::run_exclusively(&own, &args.lun, |disk| repair_volume(args, disk, rescued)) {
            // when several hosts boot at the same time, one repairs and the others wait
            Err(e) if args.preen && (luna_exclusive::is_busy(&e) || repairer()?.is_some()) => {
                eprintln!("luna: {}; waiting until that is done", luna_client::failure::one_line(&e));
                drop(own);
                while repairer()?.is_some() {
                    std::thread::sleep(POLL);
                }
            }
            result => return result,
        }
    }
}

/// The quick check of `-p`. Returns the exit code; `None` if a full check is necessary.
fn check_quickly(args: &FsckArgs, disk: &dyn Disk) -> Result<Option<u8>> {
    match check::quick(disk)? {
        Quick::Clean => {
            let text = format!("{}: clean; not checked, because no host has seen damage (-y checks and repairs everything)", args.lun);
            print_result(args, &QuickJson::Clean { lun: &args.lun, clean: true, checked: "short" }, &text)
        }
        // success, so that this host can boot while others use the volume
        Quick::InUse(n) => {
            let text = format!("{}: in use by {n} hosts, not checked", args.lun);
            print_result(args, &QuickJson::InUse { lun: &args.lun, clean: None, in_use: n }, &text);
        }
        Quick::Look(why) => {
            eprintln!("luna: {}: {why}; checking", args.lun);
            return Ok(None);
        }
    }
    Ok(Some(CLEAN))
}

/// Checks a volume while hosts change it.
fn check_mounted(args: &FsckArgs, disk: &dyn Disk, usage: &str) -> Result<u8> {
    let bar = progress_bar();
    let progress = |p: Progress| show_progress(&bar, p);
    let options = CheckOptions { progress: Some(&progress), max_per_code: MAX_COMPARED, is_clustered: true, ..CheckOptions::default() };
    let verdict = online::run(disk, &options, luna_node::mount::memory::available_bytes() / MEMORY_DIVISOR);
    bar.finish_and_clear();
    let Verdict { summary, mut findings, undecided } = verdict.with_context(|| format!("cannot check {}", args.lun))?;
    if let Some(first) = undecided.first() {
        let doubt = format!("{} findings may be changes in progress, such as \"{first}\"", undecided.len());
        let advice = "check it again on a host with more free memory, when it is less busy, or unmounted";
        anyhow::ensure!(!summary.is_clean(), "cannot tell whether {} is clean, because it is {usage}, and {doubt}; {advice}", args.lun);
        eprintln!("luna: {}: further {doubt}", args.lun);
    }
    let mut listed = BTreeMap::<_, u64>::new();
    findings.retain(|finding| *listed.entry(finding.code).and_modify(|count| *count += 1).or_insert(1) <= MAX_LINES);
    if !args.json {
        findings.iter().for_each(|f| line(f));
    }
    Ok(report(args, &summary, &findings, None))
}

fn progress_bar() -> indicatif::ProgressBar {
    indicatif::ProgressBar::new(1).with_style(bar_style("{msg}"))
}

fn show_progress(bar: &indicatif::ProgressBar, p: Progress) {
    bar.set_message(p.pass);
    bar.set_length(p.total.max(1));
    bar.set_position(p.done);
}

/// Checks and repairs the volume. The caller is the only repair (`exclusive`).
fn repair_volume(args: &FsckArgs, disk: &dyn Disk, rescued: &Rescued) -> Result<u8> {
    let bar = progress_bar();
    let mut findings = rescued.findings.clone();
    let mut done: Vec<Did> = Vec::new();
    let print = |text: &dyn std::fmt::Display| {
        if !args.json {
            bar.suspend(|| line(text));
        }
    };
    let mut note = |d: Did| {
        print(&d);
        done.push(d);
    };
    rescued.repairs.iter().cloned().for_each(&mut note);
    let warn = |text: &str| bar.suspend(|| eprintln!("luna: {}: {text}", args.lun));
    let target = luna_exclusive::Target { name: &args.lun, specs: &addresses(args)?, is_copy: false };
    let was_marked = luna_exclusive::mark_under_repair(disk, &target, &warn, &mut note)?;
    let progress = |p: Progress| show_progress(&bar, p);
    let now_ns = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |d| d.as_nanos() as i64);
    let level = if args.yes { Level::All } else { Level::Safe };
    let options = RepairOptions { level, now_ns, is_clustered: true, progress: Some(&progress) };
    let result = repair::run_after_rescue(disk, &options, &rescued.partitions, &mut |e| match e {
        Event::Found(f) => {
            print(&f);
            findings.push(f);
        }
        Event::Did(d) => note(d),
    });
    // an interrupted repair keeps the mark, so no host mounts a half-repaired volume; a repair that changed nothing or finished removes it
    let is_incomplete = match &result {
        Ok(out) => was_marked && !out.after.is_clean(),
        Err(RepairError::Unreadable { .. } | RepairError::Newer { .. } | RepairError::NoSpace | RepairError::Check(_)) => was_marked,
        Err(_) => true,
    };
    if result.as_ref().is_ok_and(|out| out.after.is_clean() && out.refused.is_none()) {
        repair::mark::free_slots(disk)?;
    }
    if !is_incomplete {
        luna_exclusive::clear_mark(disk, &mut note)?;
    }
    bar.finish_and_clear();
    let out = result.with_context(|| format!("cannot repair {}", args.lun))?;
    Ok(report_repair(args, &out, &findings, &done))
}

/// Prints the result of a repair. Returns the exit code.
fn report_repair(args: &FsckArgs, out: &Outcome, findings: &[Finding], done: &[Did]) -> u8 {
    let s = &out.after;
    let lost = done.iter().filter(|d| d.lost.is_some()).count();
    let text = match (&out.refused, done.len()) {
        (Some(why), 0) => format!("{}: nothing was changed: {why}", args.lun),
        (Some(why), n) => format!("{}: {n} repairs, but {why}", args.lun),
        (None, 0) => format!("{}: clean; {}", args.lun, size_of(s)),
        (None, n) => format!("{}: clean after {n} repairs, {lost} of them with losses; {}", args.lun, size_of(s)),
    };
    let mut value = CheckJson::new(&args.lun, s, findings);
    value.repair = Some(RepairsJson::new(out, done));
    let mut codes = findings.iter().map(|finding| finding.code).chain(done.iter().map(|repair| repair.code));
    if codes.any(fsck_overwrite::is_sign) {
        warn(args, &mut value, &fsck_overwrite::warnings(&out.losses, true));
    }
    print_result(args, &value, &text);
    match (&out.refused, done.is_empty()) {
        (Some(_), _) => LEFT,
        (None, true) => CLEAN,
        (None, false) => CORRECTED,
    }
}

/// Prints the warnings, or adds them to the JSON report. They go to stdout, so that a saved log has them.
fn warn(args: &FsckArgs, report: &mut CheckJson<'_>, warnings: &[String]) {
    report.warnings = warnings.to_vec();
    if !args.json {
        warnings.iter().for_each(|warning| line(&format_args!("warning: {warning}")));
    }
}

fn size_of(s: &Summary) -> String {
    format!(
        "{} inodes, {} directories, {} of {} in use",
        s.inodes,
        s.directories,
        human(s.reached * luna_format::BLOCK_U64),
        human(s.blocks * luna_format::BLOCK_U64)
    )
}

/// Checks the volume without repairs.
fn check_volume(args: &FsckArgs, disk: &dyn Disk) -> Result<(Summary, Vec<Finding>)> {
    let bar = progress_bar();
    let progress = |p: Progress| show_progress(&bar, p);
    let mut findings: Vec<Finding> = Vec::new();
    let options = CheckOptions { progress: Some(&progress), max_per_code: MAX_LINES, is_clustered: true, ..CheckOptions::default() };
    let summary = check::run(disk, &options, &mut |f| {
        if !args.json {
            bar.suspend(|| line(&f));
        }
        findings.push(f);
    });
    bar.finish_and_clear();
    Ok((summary.with_context(|| format!("cannot check {}", args.lun))?, findings))
}

/// Prints the result of a check. Returns the exit code.
fn report(args: &FsckArgs, summary: &Summary, findings: &[Finding], preview: Option<&Preview>) -> u8 {
    let errors = summary.of(Severity::Error);
    let minor = summary.of(Severity::Minor);
    let verdict = if summary.is_clean() { "clean".to_owned() } else { format!("{errors} errors, {minor} minor findings") };
    let text = match preview {
        Some(preview) => format!("{}: {verdict}; -y would leave {}", args.lun, size_of(&preview.after)),
        None if is_overwritten(summary) => format!("{}: {verdict}; reachable without a repair: {}", args.lun, size_of(summary)),
        None => format!("{}: {verdict}; {}", args.lun, size_of(summary)),
    };
    if !args.json {
        let more = summary.counts.iter().filter(|(_, n)| **n > MAX_LINES);
        more.for_each(|(code, n)| line(&format_args!("{code}: {n} findings in total, the first {MAX_LINES} are listed")));
        preview.iter().flat_map(|preview| &preview.lines).for_each(|loss| line(loss));
    }
    let mut value = CheckJson::new(&args.lun, summary, findings);
    if let Some(Preview { after, lines, .. }) = preview {
        value.preview = Some(PreviewJson { inodes: after.inodes, directories: after.directories, reached: after.reached, losses: lines });
    }
    if is_overwritten(summary) {
        let losses = preview.map_or_default(|preview| preview.losses);
        warn(args, &mut value, &fsck_overwrite::warnings(&losses, false));
    }
    print_result(args, &value, &text);
    if summary.is_clean() { CLEAN } else { LEFT }
}

fn print_result(args: &FsckArgs, value: &impl serde::Serialize, text: &str) {
    if args.json { line(&json_line(value)) } else { line(&text) }
}

/// Prints a line on stdout. Ignores errors: if the reader closes the pipe (`| head`), the exit code must still be right.
fn line(text: &dyn std::fmt::Display) {
    let _ = writeln!(std::io::stdout(), "{text}");
}
