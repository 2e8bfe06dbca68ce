//! The iSCSI logins and NVMe connections that bring a volume's LUNs back after a reboot.
//!
//! Invariant: on a host that lacks nothing, [`gaps`] only reads local files, because `luna status` calls it.

use crate::action::{self, Action};
use crate::gap::{Gap, distinct};
use crate::host::Host;
use crate::systemd::{self, Needed};
use anyhow::Result;
use luna_lun::path_state::{Transport, transport};
use luna_lun::{device, nvme};
use std::path::{Path, PathBuf};

const WITHOUT_LOGIN: &str = "the LUN would be missing after a reboot";
const ISCSID_CONF: &str = "etc/iscsi/iscsid.conf";
/// Debian 12 and earlier use the second one.
const NODE_DIRECTORIES: [&str; 2] = ["var/lib/iscsi/nodes", "etc/iscsi/nodes"];
const STARTUP: &str = "node.startup";
const DISCOVERY_CONF: &str = "etc/nvme/discovery.conf";

/// The sysfs directories of all paths to these LUNs.
pub(crate) fn paths_of(luns: &[&Path]) -> Vec<PathBuf> {
    let dirs = luns.iter().filter_map(|lun| device::sysfs_dirs(lun).ok());
    dirs.flat_map(|(dir, paths)| nvme::paths(&dir).unwrap_or(paths)).collect()
}

fn sessions(paths: &[PathBuf]) -> Vec<String> {
    let session = |path: &PathBuf| match transport(path)? {
        Transport::Iscsi(session) => Some(session),
        Transport::FibreChannel(_) => None,
    };
    paths.iter().filter_map(session).collect()
}

/// The value, if this line of a node record or of `iscsid.conf` sets the key.
fn value<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    line.split_once('=').filter(|(name, _)| name.trim() == key).map(|(_, value)| value.trim())
}

/// The texts of a portal's records: one for each interface, in a directory `ADDRESS,PORT,GROUP`, or else a file `ADDRESS,PORT`.
fn records(host: &Host, target: &str, address: &str, port: &str) -> Vec<String> {
    let is_portal = |path: &PathBuf| path.file_name().unwrap_or_default().to_string_lossy().split(',').take(2).eq([address, port]);
    let nodes = NODE_DIRECTORIES.into_iter().find(|directory| !host.files_in(directory).is_empty());
    let portals = nodes.into_iter().flat_map(|nodes| host.files_in(Path::new(nodes).join(target))).filter(is_portal);
    portals.flat_map(|portal| if portal.is_dir() { host.files_in(portal) } else { vec![portal] }).map(|file| host.text(file)).collect()
}

/// Changes only the portals that are in use, because a login to an unreachable one would delay each boot.
fn session_login(host: &Host, session: &str) -> Option<Gap> {
    let target = host.text(format!("sys/class/iscsi_session/{session}/targetname"));
    let interface = host.text(format!("sys/class/iscsi_session/{session}/ifacename"));
    let connection = format!("sys/class/iscsi_connection/{}:0", session.replace("session", "connection"));
    let address = host.text(format!("{connection}/persistent_address"));
    let port = host.text(format!("{connection}/persistent_port"));
    if [&target, &address, &port].iter().any(|text| text.is_empty()) {
        return None;
    }
    let portal = if address.contains(':') { format!("[{address}]:{port}") } else { format!("{address}:{port}") };
    let node = ["iscsiadm", "--mode", "node", "--targetname", &target, "--portal", &portal];
    let update = Action::run(&[&node[..], &["--op", "update", "--name", STARTUP, "--value", "automatic"]].concat());
    let records = records(host, &target, &address, &port);
    let has = |record: &str, key: &str, mode: &str| record.lines().any(|line| value(line, key) == Some(mode));
    let is_manual = |record: &String| has(record, STARTUP, "manual") && !has(record, "node.conn[0].startup", "automatic");
    let is_for_session =
        |record: &&String| record.lines().filter_map(|line| value(line, "iface.iscsi_ifacename")).all(|own| own == interface);
    // The firmware and offloading adapters log in without a record.
    let needs_record = !host.has("sys/firmware/ibft") && host.text(format!("sys/class/iscsi_session/{session}/creator")) != "-1";
    let actions = if records.iter().filter(is_for_session).any(is_manual) {
        vec![update]
    } else if records.is_empty() && needs_record && host.has(ISCSID_CONF) {
        vec![Action::run(&[&node[..], &["--interface", &interface, "--op", "new"]].concat()), update]
    } else {
        return None;
    };
    Some(Gap::new("iscsi-login", format!("this host does not log in to {portal} at boot"), WITHOUT_LOGIN, actions))
}

fn service(host: &Host, check: &'static str, unit: &str) -> Option<Gap> {
    if host.is_enabled(unit) {
        return None;
    }
    systemd::service(host, unit, Needed::AtBoot, WITHOUT_LOGIN).map(|gap| Gap { check, ..gap })
}

/// A port of an array, in the syntax of `discovery.conf`. udev connects the controllers on Fibre Channel.
fn nvme_port(host: &Host, path: &Path) -> Option<String> {
    let transport = Some(host.text(path.join("device/transport"))).filter(|transport| transport == "tcp" || transport == "rdma")?;
    let address = host.text(path.join("device/address"));
    let field = |key: &str| address.split(',').find_map(|field| value(field, key));
    Some(format!("--transport={transport} --traddr={}", field("traddr")?))
}

fn discovery_lines(host: &Host) -> Vec<String> {
    host.text(DISCOVERY_CONF).lines().filter(|line| line.trim_start().starts_with('-')).map(String::from).collect()
}

/// Whether the firmware, nvme-stas or a JSON configuration may connect.
fn has_other_connector(host: &Host) -> bool {
    host.has("sys/firmware/acpi/tables/NBFT") || host.is_enabled("stacd.service") || host.text("etc/nvme/config.json").contains("traddr")
}

fn discovery_advice(ports: &[String]) -> String {
    let lines = Vec::from_iter(ports.iter().map(|port| format!("'{port} --trsvcid=8009 --ctrl-loss-tmo=-1'")));
    format!("add {} to /{DISCOVERY_CONF}, with the discovery port of the array", lines.join(" and "))
}

fn nvme_gaps(host: &Host, paths: &[PathBuf]) -> Option<Gap> {
    let ports = Vec::from_iter(paths.iter().filter_map(|path| nvme_port(host, path)));
    if ports.is_empty() || has_other_connector(host) {
        None
    } else if discovery_lines(host).is_empty() {
        Some(Gap::conflict("nvme-login", "this host does not connect to its NVMe array at boot", WITHOUT_LOGIN, discovery_advice(&ports)))
    } else {
        service(host, "nvme-login", "nvmf-autoconnect.service")
    }
}

/// What is left to check if `discovery.conf` names none of the ports in use. It may name a controller that refers to them.
pub(crate) fn nvme_doubt(host: &Host, paths: &[PathBuf]) -> Option<String> {
    let ports = Vec::from_iter(paths.iter().filter_map(|path| nvme_port(host, path)));
    let lines = discovery_lines(host);
    let is_named =
        |port: &String| lines.iter().flat_map(|line| line.split([' ', '\t', '='])).any(|word| port.rsplit('=').next() == Some(word));
    let is_doubtful = !ports.is_empty() && !lines.is_empty() && !ports.iter().any(is_named) && !has_other_connector(host);
    is_doubtful.then(|| format!("Unless 'nvme connect-all' finds the volume's array by another address, {}.", discovery_advice(&ports)))
}

/// The connections that are in use for these paths, and would not return after a reboot.
pub(crate) fn gaps(host: &Host, paths: &[PathBuf]) -> Vec<Gap> {
    let sessions = sessions(paths);
    let mut gaps = distinct(sessions.iter().filter_map(|session| session_login(host, session)));
    if !sessions.is_empty() {
        let unit = if host.has("lib/systemd/system/open-iscsi.service") { "open-iscsi.service" } else { "iscsi.service" };
        gaps.extend(service(host, "iscsi-login", unit));
    }
    gaps.extend(nvme_gaps(host, paths));
    gaps
}

/// Each discovery rewrites the records of all portals that it finds from `iscsid.conf`, whose default is `manual`.
pub(crate) fn discovery_default(host: &Host, paths: &[PathBuf]) -> Result<Option<Gap>> {
    if sessions(paths).is_empty() || !host.has(ISCSID_CONF) {
        return Ok(None);
    }
    let path = host.path(ISCSID_CONF);
    let before = action::read(&path)?;
    let mut lines = Vec::from_iter(before.split_inclusive(|byte| *byte == b'\n'));
    let setting = |line: &[u8]| value(&String::from_utf8_lossy(line), STARTUP).map(String::from);
    let automatic = format!("{STARTUP} = automatic\n");
    match lines.iter().rposition(|line| setting(line).is_some()) {
        Some(last) if setting(lines[last]).as_deref() != Some("manual") => return Ok(None),
        Some(last) => lines[last] = automatic.as_bytes(),
        None => lines.insert(0, automatic.as_bytes()),
    }
    let after = lines.concat();
    let found = "the next iSCSI discovery would turn off the login at boot";
    let why = "after this change, the boot logs in to every portal that a later discovery finds";
    Ok(Some(Gap::new("iscsi-login", found, why, vec![Action::Write { path, before, after }])))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::gap::Remedy;
    use luna_client::temporary::Scratch;

    fn write(host: &Host, file: &str, text: &str) {
        std::fs::create_dir_all(host.path(file).parent().unwrap()).unwrap();
        std::fs::write(host.path(file), text).unwrap();
    }

    #[test]
    fn a_session_needs_an_automatic_record_that_outlasts_a_discovery() {
        let scratch = Scratch::create().unwrap();
        let host = Host { root: scratch.path().into() };
        let paths = [PathBuf::from("/sys/devices/host1/session1/sdb")];
        write(&host, "sys/class/iscsi_session/session1/targetname", "iqn.a");
        write(&host, "sys/class/iscsi_session/session1/ifacename", "default");
        write(&host, "sys/class/iscsi_connection/connection1:0/persistent_address", "192.0.2.1");
        write(&host, "sys/class/iscsi_connection/connection1:0/persistent_port", "3260");
        write(&host, ISCSID_CONF, "# node.startup = automatic\nnode.startup = manual\nnode.leading_login = No");
        let steps = || gaps(&host, &paths).iter().map(|gap| gap.actions().len()).sum::<usize>();
        write(&host, "etc/iscsi/nodes/iqn.a/192.0.2.10,3260,1/default", "node.startup = manual");
        assert_eq!(steps(), 2, "the record is missing");
        write(&host, "etc/iscsi/nodes/iqn.a/192.0.2.1,3260,1/default", "iface.iscsi_ifacename = default\nnode.startup = manual");
        assert_eq!(steps(), 1);
        write(&host, "etc/iscsi/nodes/iqn.a/192.0.2.1,3260,1/default", "node.startup = automatic\nnode.conn[0].startup = manual");
        write(&host, "etc/iscsi/nodes/iqn.a/192.0.2.1,3260,1/spare", "iface.iscsi_ifacename = spare\nnode.startup = manual");
        assert_eq!(steps(), 0);
        write(&host, "etc/iscsi/nodes/iqn.a/192.0.2.1,3260,1/default", "node.startup = manual\nnode.conn[0].startup = automatic");
        assert_eq!(steps(), 0, "open-iscsi accepts either key");

        assert_eq!(discovery_default(&host, &[]).unwrap(), None);
        discovery_default(&host, &paths).unwrap().unwrap().actions()[0].apply().unwrap();
        assert_eq!(host.text(ISCSID_CONF), "# node.startup = automatic\nnode.startup = automatic\nnode.leading_login = No");
        assert_eq!(discovery_default(&host, &paths).unwrap(), None);
    }

    #[test]
    fn an_nvme_connection_by_hand_is_reported() {
        let scratch = Scratch::create().unwrap();
        let host = Host { root: scratch.path().into() };
        let paths = [host.path("nvme0c0n1")];
        write(&host, "nvme0c0n1/device/address", "traddr=192.0.2.1,trsvcid=4420,src_addr=192.0.2.9");
        write(&host, "nvme0c0n1/device/transport", "fc");
        assert!(gaps(&host, &paths).is_empty());
        write(&host, "nvme0c0n1/device/transport", "tcp");
        write(&host, DISCOVERY_CONF, "# --transport=<trtype> --traddr=<traddr>");
        std::assert_matches!(&gaps(&host, &paths)[0].remedy, Remedy::Conflict(advice) if advice.contains("--transport=tcp --traddr=192.0.2.1 "));
        for (line, is_doubtful) in [("--transport=tcp --traddr=192.0.2.10", true), ("-t tcp -a 192.0.2.1", false)] {
            write(&host, DISCOVERY_CONF, line);
            assert!(gaps(&host, &paths).is_empty());
            assert_eq!(nvme_doubt(&host, &paths).is_some(), is_doubtful, "{line}");
        }
    }
}
