//! The table of `luna backup list` and `luna backup verify`.

use crate::output::print_json;
use crate::output::table::{self, fitted, right};
use anyhow::{Result, ensure};
use luna_backup::catalog::Catalog;
use luna_backup::holds::long_term_marks;
use luna_backup::inventory::Presence;
use luna_backup::manifest::{BackupKind, Manifest};
use luna_backup::mounted::Mounted;
use luna_backup::set::{BackupSet, Placement};
use luna_backup::verify::Verified;
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::local_time::from_unix_ms;
use luna_client::size::human;
use luna_inventory::vms::selection::listed_source;
use serde::Serialize;
use std::collections::BTreeMap;

/// How much of each backup is read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    Headers,
    Checksums,
}

#[derive(Serialize)]
struct Row<'a> {
    #[serde(skip)]
    set: &'a BackupSet,
    vm: &'a str,
    names: &'a [String],
    #[serde(skip)]
    guest: String,
    presence: Presence,
    #[serde(skip)]
    new_path: Option<&'a str>,
    volume: &'a str,
    volume_label: Option<&'a str>,
    backup: &'a str,
    time_ms: i64,
    verified_ms: Option<i64>,
    full: bool,
    differential: bool,
    #[serde(skip)]
    kind: BackupKind,
    held: bool,
    retained_as: Vec<&'static str>,
    #[serde(skip)]
    is_being_restored: bool,
    written_bytes: u64,
    files: Vec<FileJson<'a>>,
    missing: &'a [String],
    error: Option<String>,
}

#[derive(Serialize)]
struct FileJson<'a> {
    path: &'a str,
    size: u64,
    export: String,
}

/// The images in the root of a volume have neither a guest nor a directory to tell what they are, so they are named themselves.
fn guest_of(backup: &Manifest) -> String {
    match backup.guest_name() {
        Some(name) => name.clone(),
        None if backup.source.is_empty() => Vec::from_iter(backup.disks().map(|disk| disk.path.as_str())).join(","),
        None => "-".to_owned(),
    }
}

impl<'a> Row<'a> {
    fn new(catalog: &'a Catalog, set: &'a BackupSet, verified: &Verified, backup: &'a Manifest, result: &Result<()>) -> Self {
        let files =
            backup.files.iter().map(|file| FileJson { path: &file.path, size: file.size, export: set.top_of(file).display().to_string() });
        let presence = if set.is_of_former_guest(backup) { Presence::Forgotten } else { catalog.presence(set) };
        Self {
            set,
            vm: &set.source,
            names: &backup.names,
            guest: guest_of(backup),
            presence,
            new_path: if presence == Presence::Current { None } else { catalog.new_path_of(backup) },
            volume: &backup.volume,
            volume_label: catalog.label(&backup.volume),
            verified_ms: verified.since_ms(backup),
            backup: &backup.name,
            time_ms: backup.time_ms,
            full: backup.is_full(),
            differential: backup.kind() == BackupKind::Differential,
            kind: backup.kind(),
            held: luna_backup::holds::is_held(set, backup),
            retained_as: long_term_marks(set).iter().filter(|(name, _)| *name == backup.name).map(|(_, period)| period.name()).collect(),
            is_being_restored: luna_backup::holds::is_held_by_restore(set, backup),
            written_bytes: backup.added_bytes(),
            files: files.collect(),
            missing: &backup.missing,
            error: result.as_ref().err().map(one_line),
        }
    }

    fn cells(&self) -> [String; 8] {
        let state = match &self.error {
            Some(error) => format!("damaged: {error}"),
            None if self.missing.is_empty() => "ok".to_owned(),
            None => escaped(format!("incomplete: {}", self.missing.join("; "))),
        };
        let state = if self.retained_as.is_empty() { state } else { format!("{state} ({})", self.retained_as.join(", ")) };
        let holder = if self.is_being_restored { " by a restore" } else { "" };
        let state = if self.held { format!("{state} (held{holder})") } else { state };
        let state = match (self.presence, self.new_path) {
            (Presence::Current | Presence::Unscheduled, _) => state,
            (_, Some(path)) => format!("{state} (VM moved to {})", escaped(listed_source(path))),
            (_, None) => format!("{state} (VM deleted)"),
        };
        let taken = from_unix_ms(self.time_ms).unwrap_or_default();
        [
            escaped(listed_source(self.vm)),
            escaped(&self.guest),
            escaped(self.backup),
            taken,
            self.kind.name().to_owned(),
            self.files.len().to_string(),
            human(self.written_bytes),
            state,
        ]
    }
}

/// Prints one table, or if the backups come from several volumes or archive directories, one with a heading for each.
fn print_tables(catalog: &Catalog, rows: &[Row<'_>]) {
    let columns = [
        fitted("VM"),
        fitted("GUEST"),
        fitted("BACKUP"),
        fitted("TAKEN"),
        fitted("TYPE"),
        right("FILES", 5),
        right("SIZE", 10),
        fitted("STATE"),
    ];
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for row in rows {
        let archive = (row.set.placement != Placement::Original).then(|| catalog.repository.entry_of(row.set));
        groups.entry((archive, row.set.volume())).or_default().push(row.cells());
    }
    if groups.len() <= 1 {
        table::print(columns, groups.into_values().flatten());
        return;
    }
    let mounted = Mounted::find().answered();
    for (index, ((archive, volume), cells)) in groups.into_iter().enumerate() {
        let mut heading = vec![volume.map_or_else(|| "Backups of the luna-backup script".to_owned(), |uuid| format!("Volume {uuid}"))];
        heading.extend(volume.and_then(|uuid| mounted.get(uuid)).map(|mount_point| format!("mounted on {}", mount_point.display())));
        heading.extend(archive.map(|directory| format!("backups in {}", directory.display())));
        println!("{}{}:", if index == 0 { "" } else { "\n" }, escaped(heading.join(", ")));
        volume.inspect(|uuid| println!("({})", escaped(catalog.describe(uuid))));
        table::print(columns, cells);
    }
}

pub(super) fn run(catalog: &Catalog, sets: &[BackupSet], depth: Depth, is_json: bool) -> Result<()> {
    let mut rows = Vec::new();
    let mut templates = luna_backup::verify::IntactTemplates::default();
    for set in sets {
        let results = match depth {
            Depth::Headers => set.backups.iter().map(|backup| set.check(backup)).collect(),
            Depth::Checksums => luna_backup::verify::verify(set, &set.backups, &mut templates)?,
        };
        if depth == Depth::Checksums && set.is_from_script {
            eprintln!("luna: the backups of {} have no checksums, so only their structure was checked", escaped(&set.source));
        }
        if depth == Depth::Checksums
            && let Some((newest, Err(damage))) = set.backups.last().zip(results.last())
            && let Err(error) = luna_backup::verify::record_damage(set, newest, damage)
        {
            eprintln!("luna: 'luna status' does not know of this damage yet: {}", one_line(&error));
        }
        let verified = Verified::read(set);
        rows.extend(set.backups.iter().zip(&results).map(|(backup, result)| Row::new(catalog, set, &verified, backup, result)));
    }
    if is_json {
        print_json(&rows);
    } else {
        print_tables(catalog, &rows);
    }
    let unreadable: Vec<&String> = sets.iter().flat_map(|set| &set.unreadable).collect();
    unreadable.iter().for_each(|error| eprintln!("luna: {error}"));
    let damaged = rows.iter().filter(|row| row.error.is_some()).count() + unreadable.len();
    ensure!(
        damaged == 0,
        "{damaged} of {} backups cannot be restored; check the storage, and make a new backup",
        rows.len() + unreadable.len()
    );
    Ok(())
}
