//! `luna resignature`: makes a copy of a volume's LUNs a separate volume, or declares it the original.
//!
//! Invariants: only the LUNs on the command line are written, and only while no host uses them. No host is powered off, and none is fenced
//! at any other LUN. Only `--original` contacts the members, to ask whether they still use the original.

use crate::output::print_json;
use crate::output::terminal::bar_style;
use anyhow::{Context, Result, bail, ensure};
use luna_client::luns::find::{self, uuid};
use luna_client::luns::open;
use luna_exclusive::Target;
use luna_format::VolumeId;
use luna_format::superblock::Superblock;
use luna_fsck::check::{self, CheckOptions};
use luna_fsck::resignature::{self, Device, Signature, Unfinished};
use luna_label::head::Head;
use luna_label::identity::{self, Origin};
use luna_label::luns::{self, VolumeLuns};
use luna_label::{devices, superblock};
use luna_lun::span::Span;
use luna_lun::{Disk, FenceOutcome, LeaseGate, Lun, LunSpec};
use luna_node::mount::members::{Activity, Members};
use serde::Serialize;
use std::io::IsTerminal;
use std::sync::Arc;
use std::time::Duration;

const MAX_LABEL_BYTES: usize = 63;

/// Arguments of `luna resignature`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Luna refuses to mount an array snapshot, a clone or a replica of a LUN, because it has the UUID and the members of \
the original. By default, this command gives the copy a new UUID, secret and label, so that it can be mounted beside the original. It \
rewrites the metadata, but no file data. If it is interrupted, run it again.

With --original, the copy keeps its UUID and label and takes the place of the original, which must no longer be used.

Examples:
  luna resignature /dev/mapper/mpathb --label vms-monday
  luna resignature --original /dev/mapper/mpathb /dev/mapper/mpathc"
)]
pub struct ResignatureArgs {
    /// All LUNs of the copy: block devices, files or NBD URLs
    #[arg(value_name = "LUN", required = true)]
    pub luns: Vec<String>,
    /// Label of the new volume, up to 63 bytes [default: the old label with a suffix]
    #[arg(long, short = 'L', conflicts_with = "original")]
    pub label: Option<String>,
    /// Declare these LUNs the original, at a second site or after a migration to another array
    #[arg(long)]
    pub original: bool,
    /// Give even the original a new UUID. With --original: do not check whether the original is still visible or in use
    #[arg(long, short = 'f')]
    pub force: bool,
    /// Do not ask for confirmation
    #[arg(long, short = 'y')]
    pub yes: bool,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

/// The output of `--json`.
#[derive(Serialize)]
struct OutcomeJson<'a> {
    uuid: String,
    old_uuid: String,
    label: &'a str,
}

/// Runs the command.
pub fn run(args: &ResignatureArgs) -> Result<()> {
    args.label.as_deref().map_or(Ok(()), find::check_label)?;
    let specs = args.luns.iter().map(|text| address(text)).collect::<Result<Vec<_>>>()?;
    let names = specs.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ");
    let (read_only, _) = open(&specs, true)?;
    let outcome = match Unfinished::find(&read_only)? {
        Some(_) if args.original => bail!("{names}: a resignature was interrupted; finish it first, without --original"),
        Some(unfinished) => resume(args, &specs, &names, &unfinished)?,
        None => start(args, &specs, &names, &read_only)?,
    };
    outcome.print(args, &names);
    Ok(())
}

/// The address of a LUN as other hosts can find it in the map.
fn address(text: &str) -> Result<LunSpec> {
    let name = find::lun(text)?;
    luna_client::luns::content::require_unused_here(&name)?;
    Ok(match name.parse()? {
        LunSpec::Path(path) => LunSpec::Path(std::path::absolute(path)?),
        url => url,
    })
}

/// Opens each LUN. The second list has the same LUNs with their reservations.
fn open(specs: &[LunSpec], read_only: bool) -> Result<(Vec<Device>, Vec<Lun>)> {
    let luns = specs.iter().map(|spec| open::open_one(&spec.to_string(), read_only)).collect::<Result<Vec<_>>>()?;
    let device = |(spec, lun): (&LunSpec, &Lun)| Device {
        disk: Arc::clone(&lun.disk),
        name: spec.to_string(),
        identifiers: identity::of_device(spec),
    };
    Ok((specs.iter().zip(&luns).map(device).collect(), luns))
}

/// The same LUNs, whose requests pass only while this command holds the repair lock.
fn guarded(devices: &[Device], gate: &Arc<LeaseGate>) -> Vec<Device> {
    devices.iter().map(|device| Device { disk: gate.guard(Arc::clone(&device.disk)), ..device.clone() }).collect()
}

/// The volume on the given devices. Fails if it has a LUN that was not given, which could be one of the original.
fn span(found: &VolumeLuns, devices: &[Device]) -> Result<Arc<Span>> {
    found.span(&mut |number, spec| {
        let given = devices.iter().find(|device| device.name == spec.to_string());
        let device = given.with_context(|| format!("LUN {number} of the volume is missing; give all LUNs of the copy"))?;
        Ok(Lun::inline(Arc::clone(&device.disk)))
    })
}

fn start(args: &ResignatureArgs, specs: &[LunSpec], names: &str, read_only: &[Device]) -> Result<Outcome> {
    for device in read_only {
        if let Some(change) = Head::read(&*device.disk).ok().and_then(Head::change) {
            bail!("{0}: {change}; nothing was written. If the Luna volume on it is still needed, run 'luna fsck -n {0}'", device.name);
        }
    }
    let search = if args.original { luns::find_even_if_mixed } else { luns::find };
    let found = search(&specs[0], &specs[1..]).with_context(|| format!("cannot open the volume on {names} (give all its LUNs)"))?;
    let disk = span(&found, read_only)?;
    ensure!(found.specs.iter().flatten().count() == specs.len(), "{names} are not different LUNs of one volume; nothing was written");
    let (volume, sb) = superblock::read_superblock_to_write(&*disk)?;
    let origins: Vec<Origin> = specs.iter().map(devices::origin).collect();
    let require_unused = || match luna_exclusive::in_use(&*disk, volume, &sb)? {
        Some(usage) => bail!("{names} is {usage}; nothing was written. Check that this is the copy, and unmount it first"),
        None => Ok(()),
    };
    require_unused()?;
    if args.original && !args.force {
        require_original_gone(&*disk, read_only, volume, &sb)?;
    }
    let is_original = origins.contains(&Origin::Original);
    ensure!(
        args.original || args.force || !is_original,
        "{names} is the original, not a copy; nothing was written. To give the original a new UUID, use --force"
    );
    if confirm(args, names, &sb)? {
        // Opening for writing reserves the LUN, which would lock out a host that has mounted it during the question.
        require_unused()?;
    }

    let (devices, luns) = open(specs, false)?;
    let lock = Lun { reservation: luns[0].reservation.clone(), ..span(&found, &devices)?.as_lun() };
    let target = Target { name: names, specs, is_copy: origins.iter().all(Origin::is_copy) };
    luna_exclusive::with_repair_lock(&lock, volume, names, |gate| {
        let devices = guarded(&devices, gate);
        let disk = span(&found, &devices)?;
        take_over(&*disk, &target, args.original)?;
        if args.original {
            for (device, spec) in devices.iter().zip(specs) {
                devices::record_original(&*device.disk, spec)?;
            }
            luna_exclusive::clear_mark(&*disk, &mut |_| {})?;
            return Ok(Outcome { old_volume: volume, volume, label: sb.label_text() });
        }
        let new_volume = super::mkfs::random()?;
        let label = args.label.clone().unwrap_or_else(|| label_of_copy(&sb.label_text(), &new_volume));
        resignature::begin(&disk, &devices, &Signature { volume: new_volume, link_secret: super::mkfs::random()?, label })?;
        finish(args, &devices)
    })
}

/// Fails if this host can see the original, or a member that is running without this LUN.
fn require_original_gone(disk: &dyn Disk, copies: &[Device], volume: VolumeId, sb: &Superblock) -> Result<()> {
    let risk = "nothing was written, because two volumes would have the same UUID";
    for copy in copies {
        let twins = devices::volume_lun(&*copy.disk).map_or_default(|lun| devices::twins(lun, &copy.identifiers));
        if let Some(twin) = twins.iter().find(|twin| twin.is_live || twin.is_recorded) {
            let state = if twin.is_live { "in use" } else { "visible" };
            bail!("the original, {}, is still {state}; {risk}. Unmount and unmap it first, or use --force", twin.path.display());
        }
    }
    let advice = "Unmount the volume there first, or use --force; for a test, leave out --original";
    match Members::read(disk, volume, sb)?.activity(Duration::ZERO, &|_| {})? {
        Activity::Silent => Ok(()),
        Activity::Here => bail!("a host has just mounted this LUN; nothing was written"),
        Activity::Elsewhere(host) => bail!("{host} still uses the original; {risk}. {advice}"),
        Activity::Stalled(host) => bail!("{host} is waiting for the original, and resumes if it returns; {risk}. {advice}"),
        Activity::Unclear(host) => bail!("{host} is running, and may still use the original; {risk}. {advice}"),
    }
}

/// Returns whether the user was asked.
fn confirm(args: &ResignatureArgs, names: &str, sb: &Superblock) -> Result<bool> {
    if args.yes || !std::io::stdin().is_terminal() {
        return Ok(false);
    }
    let label = sb.label_text();
    let question = if args.original {
        format!("Declare {names} the original of the volume '{label}'? The previous original must never be mounted again.")
    } else {
        format!("Give the volume '{label}' on {names} a new UUID and label?")
    };
    ensure!(super::user_agrees(&question)?, "nothing was written");
    Ok(true)
}

/// Sets the repair mark, removes any reservation keys that the array has copied, and drops the members.
fn take_over(disk: &dyn Disk, target: &Target<'_>, is_declared_original: bool) -> Result<()> {
    let warn = |text: &str| eprintln!("luna: {}: {text}", target.name);
    let was_marked = luna_exclusive::mark_under_repair(disk, target, &warn, &mut |_| {})?;
    resignature::drop_members(disk, is_declared_original)?;
    // The mark may be that of an interrupted run of this command, or that of a repair that still has work to do.
    ensure!(
        !was_marked || check::run(disk, &CheckOptions::default(), &mut |_| {})?.is_clean(),
        "{}: a repair was interrupted; finish it with 'luna fsck -y', then run this command again",
        target.name
    );
    Ok(())
}

fn resume(args: &ResignatureArgs, specs: &[LunSpec], names: &str, unfinished: &Unfinished) -> Result<Outcome> {
    let (read_only, _) = open(specs, true)?;
    if let Some(host) = luna_exclusive::repairer(&*unfinished.span(&read_only), unfinished.old_volume)? {
        bail!("{names}: {host} is running luna resignature right now; wait for it");
    }
    eprintln!("luna: {names}: continuing an interrupted resignature");
    let (devices, luns) = open(specs, false)?;
    let lock = Lun { reservation: luns[0].reservation.clone(), ..unfinished.span(&devices).as_lun() };
    luna_exclusive::with_repair_lock(&lock, unfinished.old_volume, names, |gate| {
        // The kernel of the interrupted host may still hold writes.
        if let FenceOutcome::MayStillRun(why) = lock.disk.fence_others() {
            bail!("{names}: hosts that may still hold writes cannot be fenced: {why}; try again");
        }
        finish(args, &guarded(&devices, gate))
    })
}

fn finish(args: &ResignatureArgs, devices: &[Device]) -> Result<Outcome> {
    let mut unfinished = Unfinished::find(devices)?.context("another host has finished the resignature")?;
    if let Some(label) = &args.label {
        unfinished.sb.label = luna_format::cluster::text(label);
    }
    let bar = indicatif::ProgressBar::new(unfinished.sb.ag_count).with_style(bar_style("rewriting metadata"));
    let result = unfinished.finish(devices, &|| bar.inc(1));
    bar.finish_and_clear();
    result?;
    Ok(Outcome { old_volume: unfinished.old_volume, volume: unfinished.new_volume, label: unfinished.sb.label_text() })
}

/// A label that `LABEL=` cannot confuse with that of the original, or of another copy.
fn label_of_copy(original: &str, volume: &VolumeId) -> String {
    if original.is_empty() {
        return String::new();
    }
    let suffix = format!("-copy-{}", &uuid(volume)[..8]);
    format!("{}{suffix}", &original[..original.floor_char_boundary(MAX_LABEL_BYTES - suffix.len())])
}

/// The volume after the command.
struct Outcome {
    old_volume: VolumeId,
    volume: VolumeId,
    label: String,
}

impl Outcome {
    fn print(&self, args: &ResignatureArgs, names: &str) {
        let id = uuid(&self.volume);
        let label = if self.label.is_empty() { "no label" } else { &self.label };
        if args.json {
            print_json(&OutcomeJson { uuid: id, old_uuid: uuid(&self.old_volume), label: &self.label });
        } else if args.original {
            println!("volume {id} ({label}) now has its original on {names}");
        } else {
            println!("volume {id} ({label}) on {names}, made from a copy of volume {}", uuid(&self.old_volume));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_label_is_valid_and_differs_from_the_original() {
        assert_eq!(label_of_copy("vms", &[0xab; 16]), "vms-copy-abababab");
        assert_eq!(label_of_copy("", &[0xab; 16]), "");
        assert!(find::check_label(&label_of_copy(&"ö".repeat(31), &[0xab; 16])).is_ok());
    }
}
