//! `luna backup restore`, which is also `luna vm restore`.

use super::args::RestoreArgs;
use super::outcome::{Outcome, report};
use anyhow::{Context, Result, ensure};
use luna_backup::restore::choice::Choice;
use luna_backup::restore::destination::Destination;
use luna_backup::restore::{Options, Restore, RestoredVm, Wanted};
use luna_backup::selector::Selector;
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::local_time::{from_unix_ms, warn_if_in_future};
use luna_client::lun_check::require_lun_of;
use luna_client::progress;
use luna_client::size::human;
use luna_guests::Host;
use luna_guests::recovery::NewVm;
use luna_inventory::vms::selection::{is_plain_word, shown_source};
use serde::Serialize;

#[derive(Serialize)]
struct Restored {
    backup: String,
    volume: String,
    time_ms: i64,
    needed_bytes: u64,
    dry_run: bool,
    skipped: bool,
    #[serde(flatten)]
    vm: RestoredVm,
    missing: Vec<String>,
}

impl Outcome for Restored {
    fn text(&self) -> String {
        let verb = if self.dry_run { "would restore" } else { "restored" };
        let mut text = if self.skipped {
            "was restored earlier, and is left as it is".to_owned()
        } else {
            format!("{verb} the backup {}, taken at {}", escaped(&self.backup), from_unix_ms(self.time_ms).unwrap_or_default())
        };
        for file in &self.vm.files {
            text += &format!("\n  {}", file.line(self.dry_run));
        }
        self.vm.outcome.lines(self.dry_run).iter().fold(text, |text, line| format!("{text}\n  {line}"))
    }

    fn defect(&self) -> Option<&String> {
        self.vm.outcome.defects.first()
    }

    fn missing(&self) -> &[String] {
        &self.missing
    }
}

fn restore_vm(args: &RestoreArgs, restore: &Restore<'_>, choice: &Choice) -> Result<Restored> {
    let backup = &choice.backup;
    let skipped = restore.skip_if_finished(choice);
    let vm = match (skipped, args.dry_run) {
        (true, _) => restore.register(choice, args.dry_run)?,
        (false, true) => restore.preview(choice)?,
        (false, false) => restore.run(choice)?,
    };
    Ok(Restored {
        skipped,
        vm,
        backup: backup.name.clone(),
        volume: backup.volume.clone(),
        time_ms: backup.time_ms,
        needed_bytes: restore.needed_bytes(choice),
        dry_run: args.dry_run,
        missing: backup.missing.clone(),
    })
}

pub(crate) fn run(args: &RestoreArgs) -> Result<()> {
    let selection = &args.selection;
    warn_if_in_future(args.at.as_deref());
    let mut catalog = selection.catalog()?;
    let into = args.into.clone().map_or_else(|| selection.selector(&catalog).home(), Ok)?;
    let _lun = require_lun_of(&into, None)?;
    let mut destination = Destination::at(&into)?;
    ensure!(
        !args.register || args.new_name.is_some() || destination.in_place().is_some(),
        "no Luna volume is mounted on {}; mount it first. A test copy cannot be registered, because its definition names the real disks; use --as NAME",
        escaped(&into)
    );
    destination.check_mount()?;
    destination.inform(&mut catalog);
    let guests = match destination.in_place().filter(|_| selection.vm.as_deref().is_some_and(is_plain_word)) {
        Some(store) => Host::default().known_guests(store).context("cannot tell which guest has this name; specify the VM by its path")?,
        None => Vec::new(),
    };
    let selector = Selector { guests: &guests, ..selection.selector(&catalog) };
    let Wanted { choices, failures } = Wanted::find(&selector, &destination, args.at.as_deref(), args.removed_vms)?;
    if let Some(name) = &args.new_name {
        ensure!(choices.len() + failures.len() == 1, "--as creates one VM, but several are selected; specify one of them");
        let root =
            destination.volume_root().with_context(|| format!("{} is not on a Luna volume; choose another --into", escaped(&into)))?;
        if let Some(choice) = choices.first().filter(|_| root == destination.path) {
            destination = Destination::at(&root.join(NewVm::directory(name, choice.set.source.as_ref())))?;
            NewVm::new(name, choice.backup.files.iter().map(|file| file.path.as_str())).require_no_other_files(&destination.path)?;
        }
    }
    let options = Options {
        replaces: args.replace,
        replaces_from_other_volume: selection.volume.is_some(),
        registers: args.register,
        new_name: args.new_name.clone(),
        overrides: args.overrides.with_force(args.force),
        accepts_damage: args.force || args.ignore_checksums,
        ignores_space: args.ignore_space,
    };
    let restore = Restore::plan(&catalog, choices, &destination, options)?;
    restore.announce_source();
    restore.mention_rollback();
    restore.require_space()?;
    if args.dry_run || restore.choices.len() > 1 {
        progress::notice(format!("the restore needs about {} of space in {}", human(restore.total_bytes()), escaped(&destination.path)));
    }
    if !args.dry_run {
        restore.begin(selection.vm.is_none());
    }
    let restored = restore.choices.iter().map(|choice| (choice.set.source.clone(), restore_vm(args, &restore, choice)));
    let results = failures.into_iter().map(|(vm, error)| (vm, Err(error))).chain(restored);
    let reported = report(
        results.map(|(vm, result)| (vm.clone(), result.with_context(|| format!("cannot restore {}", shown_source(&vm))))),
        selection.json,
    );
    if args.dry_run {
        return reported;
    }
    restore.finish(selection.vm.is_none() && reported.is_ok());
    if let Some(store) = destination.in_place().filter(|_| selection.vm.is_none())
        && let Some(volume) = restore.source_volume()
        && let Err(error) = luna_protect::adoption::adopt_policies(store, &catalog, volume)
    {
        progress::warn(format!("cannot restore the policies: {}; set them with 'luna protect'", one_line(&error)));
    }
    reported
}
