//! The way to the LUN: its multipath map, and the links by which mount(8) finds its volume.

use crate::action::{self, Action};
use crate::gap::{Gap, Goal, distinct};
use crate::host::Host;
use anyhow::Result;
use luna_client::paste;
use luna_lun::{device, multipathd};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const DROP_INS: &str = "etc/multipath/conf.d";
/// Proxmox VE undoes any edit of a file with this first line within seconds.
const MANAGED_BY_PROXMOX: &str = "# Managed by Proxmox VE.\n";
const WITHOUT_QUEUEING: &str = "while all paths are down, attached images would get I/O errors instead of waiting";

/// One of these devices for each LUN that has several paths among them, which multipath has not combined.
pub fn unmapped(host: &Host, devices: &[PathBuf]) -> Vec<PathBuf> {
    let mut by_wwid = BTreeMap::<String, Vec<&PathBuf>>::new();
    for device in devices {
        let name = device.file_name().unwrap_or_default();
        let wwid = host.text(Path::new("sys/block").join(name).join("device/wwid"));
        if name.as_encoded_bytes().starts_with(b"sd") && !wwid.is_empty() {
            by_wwid.entry(wwid).or_default().push(device);
        }
    }
    by_wwid.into_values().filter(|paths| paths.len() > 1).map(|paths| paths[0].clone()).collect()
}

/// By default, multipath-tools combines only the LUNs that it has been told about.
pub fn missing_map(host: &Host, path: &Path) -> Gap {
    let path = path.to_string_lossy();
    let found = format!("{path} is one of several paths to the LUN, which has no multipath map");
    let why = "Luna refuses a single path";
    if host.ask(&["multipathd", "show", "daemon"]).is_none_or(|state| !state.starts_with("pid")) {
        return Gap::conflict("multipath", found, why, "install multipath-tools, and run: systemctl enable --now multipathd");
    }
    let actions = [&["multipath", "-a", &path][..], &["multipath", &path], &["udevadm", "settle"]];
    Gap::new("multipath", found, why, actions.map(Action::run).into())
}

/// The value of `no_path_retry` in the entry for this WWID.
fn own_retry_setting<'a>(config: &'a str, wwid: &str) -> Option<&'a str> {
    let lines = config.lines().map(|line| line.split(['#', '!']).next().unwrap_or_default());
    let words = Vec::from_iter(lines.flat_map(str::split_whitespace).map(|word| word.trim_matches('"')));
    let value = |entry: &[&'a str], key: &str| entry.windows(2).find(|pair| pair[0] == key).map(|pair| pair[1]);
    let entries = words.split(|word| *word == "}");
    entries.filter(|entry| value(entry, "wwid") == Some(wwid)).filter_map(|entry| value(entry, "no_path_retry")).next_back()
}

/// Adds the setting to the entry for this WWID, if `config` has one. multipath would warn of a second entry with each command.
fn with_queueing(config: &[u8], wwid: &str) -> Option<Vec<u8>> {
    let mut section = String::new();
    let mut end = 0;
    for line in config.split_inclusive(|byte| *byte == b'\n') {
        end += line.len();
        let text = String::from_utf8_lossy(line);
        let words = Vec::from_iter(text.split(['#', '!']).next().unwrap_or_default().split_whitespace());
        match words[..] {
            [name, "{"] => name.clone_into(&mut section),
            ["}"] => section.clear(),
            ["wwid", own] if section == "multipath" && own.trim_matches('"') == wwid && line.ends_with(b"\n") => {
                let indentation = &line[..line.len() - line.trim_ascii_start().len()];
                return Some([&config[..end], indentation, b"no_path_retry queue\n", &config[end..]].concat());
            }
            _ => {}
        }
    }
    None
}

/// The setting is only for this LUN, so the host's other LUNs keep their settings.
fn queueing(host: &Host, wwid: &str) -> Result<Gap> {
    let found = "multipath does not queue I/O for this LUN";
    let reconfigure = Action::run(&["multipathd", "reconfigure"]);
    let drop_ins = host.files_in(DROP_INS).into_iter().filter(|file| file.extension().is_some_and(|end| end == "conf"));
    let files = Vec::from_iter([host.path("etc/multipath.conf")].into_iter().chain(drop_ins));
    let setting = files.iter().filter_map(|file| Some((own_retry_setting(&host.text(file), wwid)?.to_owned(), file))).next_back();
    Ok(match setting {
        Some((value, _)) if value == "queue" => Gap::new("multipath", found, WITHOUT_QUEUEING, vec![reconfigure]),
        Some((value, file)) => {
            let found = format!("{} sets no_path_retry {value} for this LUN", file.display());
            let advice = if host.text(file).starts_with(MANAGED_BY_PROXMOX) {
                format!("change it for all nodes: {}", proxmox_queueing(wwid).map(|word| paste::word(&word)).join(" "))
            } else {
                "change it to 'queue', then run: multipathd reconfigure".to_owned()
            };
            Gap::conflict("multipath", found, WITHOUT_QUEUEING, advice)
        }
        None => Gap::new("multipath", found, WITHOUT_QUEUEING, new_retry_setting(host, &files, wwid, reconfigure)?),
    })
}

/// The command that changes the entry of Proxmox VE for this LUN.
fn proxmox_queueing(wwid: &str) -> [String; 5] {
    ["pvesh", "set", &format!("/cluster/multipath/wwid/{wwid}"), "--no-path-retry", "queue"].map(String::from)
}

fn new_retry_setting(host: &Host, files: &[PathBuf], wwid: &str, reconfigure: Action) -> Result<Vec<Action>> {
    for path in files {
        let before = action::read(path)?;
        match with_queueing(&before, wwid) {
            // pvestatd then rewrites the file and reconfigures multipathd on each node.
            Some(_) if before.starts_with(MANAGED_BY_PROXMOX.as_bytes()) => return Ok(vec![Action::Run(proxmox_queueing(wwid).into())]),
            Some(after) => return Ok(vec![Action::Write { path: path.clone(), before, after }, reconfigure]),
            None => {}
        }
    }
    let path = host.path(DROP_INS).join(format!("luna-{}.conf", wwid.replace('/', "_")));
    let before = action::read(&path)?;
    let entry = format!("multipaths {{\n    multipath {{\n        wwid \"{wwid}\"\n        no_path_retry queue\n    }}\n}}\n");
    let after = [&before[..], b"# Added by luna setup.\n", entry.as_bytes()].concat();
    Ok(vec![Action::Write { path, before, after }, reconfigure])
}

pub(crate) fn multipath(host: &Host, goal: &Goal) -> Result<Vec<Gap>> {
    let gaps: Result<Vec<Option<Gap>>> = goal.luns().into_iter().map(|lun| multipath_of(host, lun)).collect();
    Ok(distinct(gaps?.into_iter().flatten()))
}

fn multipath_of(host: &Host, lun: &Path) -> Result<Option<Gap>> {
    let Ok((dir, _)) = device::sysfs_dirs(lun) else { return Ok(None) };
    let uuid = host.text(dir.join("dm/uuid"));
    let Some(wwid) = uuid.strip_prefix("mpath-") else { return Ok(None) };
    let rdev = lun.metadata()?.rdev();
    let gives_up = luna_lun::path_state::fails_without_paths((rustix::fs::major(rdev), rustix::fs::minor(rdev)));
    (gives_up || multipathd::gives_up_at(lun)).then(|| queueing(host, wwid)).transpose()
}

/// mount(8) resolves a tag through the links of udev, which never learns that another host has written to the LUN.
pub fn label_link(host: &Host, source: &str, lun: &str) -> Option<Gap> {
    let is_tag = source.starts_with("LABEL=") || source.starts_with("UUID=");
    if !is_tag || !host.has("run/udev/control") || Path::new(&host.ask(&["findfs", source])?).exists() {
        return None;
    }
    let found = format!("udev has not seen {source} on {lun}");
    Some(Gap::new("label", found, "mount(8) cannot find the volume", vec![Action::run(&["udevadm", "trigger", "--settle", lun])]))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::gap::Remedy;
    use luna_client::temporary::Scratch;

    #[test]
    fn each_lun_with_several_paths_needs_a_map() {
        let scratch = Scratch::create().unwrap();
        let host = Host { root: scratch.path().into() };
        for (disk, wwid) in [("sda", "1"), ("sdb", "2"), ("sdc", "1"), ("sdd", "3"), ("sde", "3"), ("sdf", ""), ("sdg", "")] {
            std::fs::create_dir_all(host.path(format!("sys/block/{disk}/device"))).unwrap();
            std::fs::write(host.path(format!("sys/block/{disk}/device/wwid")), wwid).unwrap();
        }
        let devices = ["mapper/36001", "sda", "sdb", "sdc", "sdd", "sde", "sdf", "sdg"].map(|name| Path::new("/dev").join(name));
        assert_eq!(unmapped(&host, &devices), [Path::new("/dev/sda"), Path::new("/dev/sdd")]);
    }

    #[test]
    fn an_entry_of_proxmox_ve_is_changed_through_its_api() {
        let scratch = Scratch::create().unwrap();
        let host = Host { root: scratch.path().into() };
        std::fs::create_dir_all(host.path(DROP_INS)).unwrap();
        let gap_with = |settings: &str| {
            let entry = format!("# Managed by Proxmox VE.\nmultipaths {{\n\tmultipath {{\n\t\twwid 36001\n{settings}\t}}\n}}\n");
            std::fs::write(host.path(DROP_INS).join("pve-aliases.conf"), entry).unwrap();
            queueing(&host, "36001").unwrap()
        };
        let command = "pvesh set /cluster/multipath/wwid/36001 --no-path-retry queue";
        std::assert_matches!(gap_with("\t\talias vms\n").actions(), [Action::Run(words)] if words.join(" ") == command);
        std::assert_matches!(gap_with("\t\tno_path_retry 18\n").remedy, Remedy::Conflict(advice) if advice.ends_with(command));
        std::assert_matches!(queueing(&host, "36002").unwrap().actions(), [Action::Write { path, .. }, _] if path.ends_with("luna-36002.conf"));
    }

    #[test]
    fn only_a_setting_for_this_lun_is_a_conflict() {
        let scratch = Scratch::create().unwrap();
        let host = Host { root: scratch.path().into() };
        std::fs::create_dir(host.path("etc")).unwrap();
        let gap_with = |config: &str| {
            std::fs::write(host.path("etc/multipath.conf"), config).unwrap();
            queueing(&host, "36001").unwrap()
        };
        let own = "multipaths {\r\n\tmultipath {\r\n\t\tno_path_retry \"12\" # vendor\r\n\t\twwid\t36001\r\n\t}\r\n}";
        std::assert_matches!(gap_with(own).remedy, Remedy::Conflict(_));
        for config in ["", "overrides {\n no_path_retry fail\n}", &own.replace("36001", "360012"), &own.replace("\tno_", "#no_")] {
            assert!(matches!(gap_with(config).actions(), [Action::Write { .. }, Action::Run(_)]), "{config}");
        }
        let alias = "blacklist_exceptions {\n wwid 36001\n}\nmultipaths {\n multipath {\n  wwid 36001 # ours\n  alias vms\n }\n}";
        gap_with(alias).actions()[0].apply().unwrap();
        assert_eq!(host.text("etc/multipath.conf"), alias.replace("  alias", "  no_path_retry queue\n  alias"));
        assert!(!host.has(DROP_INS));
        gap_with("").actions()[0].apply().unwrap();
        assert!(matches!(gap_with("").actions(), [Action::Run(_)]), "a run that was killed after the edit only reloads");
    }
}
