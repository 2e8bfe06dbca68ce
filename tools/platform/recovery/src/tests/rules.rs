//! Each row changes the facts of a plain restore, and names what must follow.

use crate::*;
use luna_inventory::vms::GuestNumber;

type Change = fn(&mut Facts);

fn disk(path: &str) -> Disk {
    Disk { path: path.into(), is_shareable: false }
}

fn guest(name: &str, disks: &[&str]) -> PresentGuest {
    let identity = Identity { name: name.into(), uuid: Some(format!("uuid-{name}")), ..Identity::default() };
    PresentGuest {
        identity,
        owner: Some(GuestNumber::derived_from(&[name])),
        is_here: true,
        disks: disks.iter().copied().map(disk).collect(),
        ..PresentGuest::default()
    }
}

/// `--replace --register` for a stopped guest whose two disks and TPM have changed.
fn plain_restore() -> Facts {
    let web = guest("web", &["os", "data"]);
    let firmware = vec![Firmware { path: "tpm".into(), presence: Presence::Different, is_unusual: false }];
    Facts {
        request: Request { replaces: true, registers: true, ..Request::default() },
        files: ["os", "data"].map(|path| File { path: path.into(), presence: Presence::Different, ..File::default() }).into(),
        was_begun: false,
        time_seconds: 100,
        references: Vec::new(),
        definitions: vec![Definition {
            identity: web.identity.clone(),
            owner: web.owner,
            disks: web.disks.clone(),
            firmware,
            is_installed: true,
            ..Definition::default()
        }],
        guests: vec![web],
    }
}

fn variant(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphabetic).collect()
}

/// A row expects the cause of the refusal, or the actions, the steps and the notes.
fn check(rows: &[(&[Change], &str)]) {
    for (index, (changes, expected)) in rows.iter().enumerate() {
        let mut facts = plain_restore();
        changes.iter().for_each(|change| change(&mut facts));
        let words = plan(&facts).map_or_else(
            |refusal| vec![variant(&refusal.cause)],
            |plan| plan.actions.iter().map(variant).chain(plan.steps.iter().map(variant)).chain(plan.notes.iter().map(variant)).collect(),
        );
        assert_eq!(words.join(" "), *expected, "row {index}");
    }
}

const PLAIN: &str = "Replace Replace InstallFirmware";
const NO_REPLACE: Change = |facts| facts.request.replaces = false;
const NO_REGISTER: Change = |facts| facts.request.registers = false;
const FAILOVER: Change = |facts| facts.request.kind = Kind::Failover;
const EXCLUDED: Change = |facts| _ = facts.files.remove(0);
const REGISTRATION: Change = |facts| {
    facts.request.kind = Kind::Registration;
    facts.files.iter_mut().for_each(|file| file.presence = Presence::Uncopied);
};
const DELETED: Change = |facts| facts.files.iter_mut().for_each(|file| file.presence = Presence::Absent);
const UNCHANGED: Change = |facts| facts.files.iter_mut().for_each(|file| file.presence = Presence::Same);
const EDITED: Change = |facts| facts.definitions[0].is_installed = false;
const ONE_IMAGE: Change = |facts| {
    facts.request.registers = false;
    facts.files.truncate(1);
    facts.definitions.clear();
};
const ELSEWHERE: Change = |facts| {
    EDITED(facts);
    facts.guests[0].is_here = false;
    facts.guests[0].other_hosts.push("h2".into());
};

#[test]
fn disks_that_other_guests_use() {
    const SECOND_WRITER: Change = |facts| facts.guests.push(guest("db", &["db", "data"]));
    const SHAREABLE: Change = |facts| facts.definitions[0].disks[1].is_shareable = true;
    const BORROWED: Change = |facts| facts.files[1].role = Role::Borrowed;
    const WITH_DB: Change = |facts| facts.guests[1].is_recovered_too = true;
    const KEPT: &str = "Replace Keep InstallFirmware SharedDiskKept";
    const NAMED: &str = "Replace Replace InstallFirmware DiskChanges";
    check(&[
        (&[], PLAIN),
        (&[NO_REPLACE], "Exists"),
        (&[SECOND_WRITER], "DiskTaken"),
        (&[SECOND_WRITER, |facts| facts.request.overrides.keeps_shared = true], KEPT),
        (&[SECOND_WRITER, |facts| facts.request.overrides.overwrites_shared = true], NAMED),
        (&[SECOND_WRITER, |facts| facts.guests[1].is_here = false], "Replace Replace InstallFirmware DiskOfUndefined"),
        (&[SECOND_WRITER, UNCHANGED, EDITED, |facts| facts.guests[0].disks.truncate(1)], "DiskTaken"),
        (&[SECOND_WRITER, SHAREABLE], KEPT),
        (&[SECOND_WRITER, SHAREABLE, WITH_DB], PLAIN),
        (&[SECOND_WRITER, SHAREABLE, FAILOVER], NAMED),
        (&[SECOND_WRITER, BORROWED, WITH_DB], KEPT),
        (&[SECOND_WRITER, BORROWED, |facts| _ = facts.definitions[0].disks.remove(0)], "OnlySharedDisks"),
        (&[EXCLUDED, EDITED, |facts| facts.guests = vec![guest("db", &["os"])]], "DiskTaken"),
        (&[BORROWED], PLAIN),
        (&[ONE_IMAGE], "Replace DiskChanges"),
    ]);
}

#[test]
fn overlays_and_templates() {
    const OVERLAY: Change = |facts| facts.files[0].overlays.push(Overlay { path: "top".into(), is_outdated: false });
    const ON_TOP: Change = |facts| {
        EDITED(facts);
        facts.guests[0].disks[0] = disk("top");
        facts.guests[0].backing_files.insert("os".into());
    };
    const CLONE: Change = |facts| facts.guests.push(PresentGuest { backing_files: ["os".into()].into(), ..guest("clone", &["clone"]) });
    const TEMPLATE: Change =
        |facts| facts.files.push(File { path: "base".into(), role: Role::Borrowed, presence: Presence::Different, ..File::default() });
    const BASE_WRITER: Change = |facts| facts.guests.push(guest("db", &["base"]));
    const STRAY: Change =
        |facts| facts.references.push(Reference { meant: Some("base".into()), is_rewritable: true, ..Reference::default() });
    check(&[
        (&[OVERLAY, ON_TOP], "Replace Replace InstallFirmware Define DiskUnused"),
        (&[OVERLAY, ON_TOP, NO_REGISTER], "OtherDisks"),
        (&[ON_TOP, UNCHANGED, NO_REGISTER], "OtherDisks"),
        (&[OVERLAY, ON_TOP, ONE_IMAGE], "Overlay"),
        (&[OVERLAY, ON_TOP, ONE_IMAGE, |facts| facts.request.overrides.ignores_overlays = true], "Replace Overridden DiskChanges"),
        (&[ON_TOP, EXCLUDED], "OverlayDropped"),
        (&[ON_TOP, |facts| facts.files[0].presence = Presence::Uncopied], "OverlayDropped"),
        (&[OVERLAY, ELSEWHERE, REGISTRATION], "UnknownOverlay"),
        (&[OVERLAY, REGISTRATION, |facts| facts.guests[0].other_hosts.push("h2".into())], "UnknownOverlay"),
        (
            &[OVERLAY, ELSEWHERE, REGISTRATION, |facts| facts.guests.push(guest("clone", &["top"]))],
            "Keep Keep InstallFirmware Define DefinedElsewhere",
        ),
        (&[ONE_IMAGE, DELETED, |facts| facts.files[0].modified_base = Some("base".into())], "BaseModified"),
        (&[ONE_IMAGE, |facts| facts.files[0].modified_base = Some("base".into())], "BaseModified"),
        (&[EDITED, |facts| facts.definitions[0].disks.truncate(1)], "Replace Replace InstallFirmware Define"),
        (&[OVERLAY], PLAIN),
        (&[OVERLAY, ELSEWHERE], "Overlay"),
        (&[ON_TOP, UNCHANGED, CLONE], "ReadByOther"),
        (&[TEMPLATE], "TemplateDiffers"),
        (&[TEMPLATE, UNCHANGED, BASE_WRITER], "DiskTaken"),
        (&[TEMPLATE, REGISTRATION, BASE_WRITER], "DiskTaken"),
        (&[STRAY], "Replace Replace Rebase InstallFirmware"),
        (&[STRAY, |facts| facts.references[0].is_rewritable = false], "StrayReference"),
        (&[STRAY, DELETED, NO_REGISTER, |facts| facts.guests.clear(), |facts| facts.request.kind = Kind::View], "Create Create Rebase"),
        (
            &[STRAY, DELETED, NO_REGISTER, |facts| facts.guests.clear(), |facts| facts.request.kind = Kind::Copy],
            "Create Create StrayReference NamesOriginalDisks",
        ),
    ]);
}

#[test]
fn saved_memory_and_running_guests() {
    const HIBERNATED: Change = |facts| facts.guests[0].saved_memory = Some(SavedMemory::Here);
    const RUNNING: Change = |facts| facts.guests[0].running_on = Some("h2".into());
    const UNDELETE: Change = |facts| facts.request.kind = Kind::Undelete;
    check(&[
        (&[HIBERNATED], "SavedMemory"),
        (&[HIBERNATED, ONE_IMAGE], "SavedMemory"),
        (&[HIBERNATED, DELETED, NO_REPLACE], "SavedMemory"),
        (&[HIBERNATED, UNCHANGED], "SavedMemory"),
        (&[HIBERNATED, UNCHANGED, NO_REPLACE], "Keep Keep"),
        (&[HIBERNATED, |facts| facts.request.overrides.ignores_saved_memory = true], "Replace Replace InstallFirmware Overridden"),
        (&[HIBERNATED, RUNNING, ONE_IMAGE, DELETED, UNDELETE], "Create"),
        (&[ONE_IMAGE, DELETED, UNDELETE, |facts| facts.guests[0].is_here = false], "Create Undefined"),
        (
            &[
                HIBERNATED,
                REGISTRATION,
                |facts| facts.definitions[0].firmware.clear(),
                |facts| facts.guests[0].other_hosts.push("h2".into()),
            ],
            "SavedMemory",
        ),
        (&[|facts| facts.guests[0].lock = Some("backup".into())], "Locked"),
        (&[RUNNING, ELSEWHERE, REGISTRATION], "Keep Keep RunsElsewhere"),
        (&[RUNNING], "Running"),
        (&[RUNNING, ELSEWHERE, UNCHANGED], "Running"),
        (&[RUNNING, ELSEWHERE, UNCHANGED, NO_REPLACE], "Keep Keep RunsElsewhere"),
        (&[|facts| facts.guests[0].has_generation_id = true], "Replace Replace InstallFirmware RenewGenerationId"),
    ]);
}

#[test]
fn definitions_and_firmware_state() {
    const OTHER_GUEST: Change = |facts| facts.guests[0].owner = Some(GuestNumber(1));
    const OLD_VOLUME: Change = |facts| facts.guests[0].disks = vec![disk("old-os"), disk("old-data")];
    const SAVED_FILE: Change = |facts| facts.files.push(File { path: "web.xml".into(), role: Role::Saved, ..File::default() });
    check(&[
        (&[NO_REGISTER], PLAIN),
        (&[UNCHANGED, NO_REPLACE, |facts| facts.was_begun = true], "Keep Keep InstallFirmware"),
        (&[EDITED], "Replace Replace InstallFirmware Define"),
        (&[EDITED, DELETED, NO_REPLACE], "Create Create InstallFirmware"),
        (&[EDITED, OTHER_GUEST], "NameTaken"),
        (&[EDITED, OTHER_GUEST, NO_REGISTER], "DiskTaken"),
        (&[EDITED, OLD_VOLUME, DELETED, NO_REPLACE], "OtherDisks"),
        (&[EDITED, OLD_VOLUME, DELETED, NO_REGISTER], "Create Create DiskNotAttached DiskNotAttached"),
        (
            &[EDITED, OLD_VOLUME, DELETED, NO_REPLACE, |facts| facts.definitions[0].supersedes_broken_one = true],
            "Create Create InstallFirmware Define DiskUnused DiskUnused",
        ),
        (&[ELSEWHERE], "Replace Replace InstallFirmware Define DefinedElsewhere"),
        (&[ELSEWHERE, NO_REGISTER], "Replace Replace DefinedElsewhere"),
        (&[ELSEWHERE, |facts| facts.request.kind = Kind::Rollback], "WrongHost"),
        (&[SAVED_FILE], "Replace Replace Create InstallFirmware"),
        (&[SAVED_FILE, |facts| facts.guests[0].identity.name = "renamed".into()], "Replace Replace Keep InstallFirmware"),
        (&[|facts| facts.guests.push(PresentGuest { firmware: vec!["tpm".into()], ..guest("test", &[]) })], "FirmwareTaken"),
        (&[|facts| facts.definitions[0].firmware[0].is_unusual = true], "UnusualFirmwarePath"),
        (&[|facts| facts.definitions[0].lacks_firmware = true], "Replace Replace InstallFirmware NoFirmware"),
        (&[ONE_IMAGE, |facts| facts.request.kind = Kind::NewVm], "NoDefinition"),
    ]);
}

#[test]
fn what_the_platform_keeps_beside_the_definition() {
    const LATER: Change = |facts| facts.guests[0].records.push(PlatformRecord::Snapshot("upgrade".into(), 100));
    const OTHER_RULES: Change = |facts| facts.definitions[0].firewall = Some(Presence::Different);
    const UNDEFINED: Change = |facts| {
        DELETED(facts);
        EDITED(facts);
        facts.guests.clear();
    };
    const LOSES_OVERLAY: Change = |facts| {
        EDITED(facts);
        facts.guests[0].disks[0] = disk("top");
        facts.guests[0].backing_files.insert("os".into());
    };
    check(&[
        (&[LATER], "Replace Replace InstallFirmware StaleRecord"),
        (&[LATER, ONE_IMAGE], "Replace DiskChanges StaleRecord"),
        (&[LATER, UNCHANGED], "Keep Keep InstallFirmware"),
        (&[LATER, UNCHANGED, LOSES_OVERLAY], "Keep Keep InstallFirmware Define DiskUnused StaleRecord"),
        (&[LATER, |facts| facts.time_seconds = 101], PLAIN),
        (
            &[|facts| facts.guests[0].records.push(PlatformRecord::Checkpoint("daily".into()))],
            "Replace Replace InstallFirmware StaleRecord",
        ),
        (&[OTHER_RULES], "Replace Replace InstallFirmware InstallFirewall"),
        (&[OTHER_RULES, NO_REGISTER], "Replace Replace InstallFirmware OtherFirewall"),
        (&[UNDEFINED, OTHER_RULES], "Create Create InstallFirmware InstallFirewall Define SettingsLost"),
        (
            &[UNDEFINED, |facts| facts.definitions[0].firewall = Some(Presence::Uncopied)],
            "Create Create InstallFirmware Define OtherFirewall SettingsLost",
        ),
        (&[|facts| facts.definitions[0].disks_elsewhere.push("vdc".into())], "Replace Replace InstallFirmware DiskElsewhere"),
    ]);
}

#[test]
fn no_two_sources_become_one_file() {
    const GUESSED: Change = |facts| facts.definitions[0].guessed_sources.push(("os".into(), "/vms/os".into()));
    const OTHER_STORAGE: Change = |facts| facts.definitions[0].guessed_sources.push(("os".into(), "/nas/os".into()));
    check(&[(&[GUESSED, GUESSED], PLAIN), (&[GUESSED, OTHER_STORAGE], "MergedDisks"), (&[GUESSED, OTHER_STORAGE, NO_REGISTER], PLAIN)]);
}

#[test]
fn only_its_number_says_whose_a_definition_is() {
    const DEFINED_ANEW: Change = |facts| facts.guests[0].identity.uuid = Some("new".into());
    const SUCCESSOR: Change = |facts| facts.guests[0].owner = Some(GuestNumber(1));
    const OTHER_PLATFORM: Change = |facts| facts.guests[0].identity.platform = Platform::Proxmox;
    check(&[(&[DEFINED_ANEW], PLAIN), (&[SUCCESSOR], "NameTaken"), (&[OTHER_PLATFORM], "DiskTaken")]);
}
