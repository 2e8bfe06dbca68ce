//! The storage of Proxmox VE for a volume.
//!
//! Invariant: it is added only when every node has the volume mounted. A node without the plugin would delete it from the configuration
//! of the whole cluster, and `luna setup` mounts on no such node.

use crate::action::Action;
use crate::gap::{Gap, Goal};
use crate::host::Host;
use anyhow::{Result, ensure};
use std::path::Path;

/// Where the package `luna-proxmox` puts the plugin.
pub const PLUGIN: &str = "usr/share/perl5/PVE/Storage/Custom/LunaPlugin.pm";

/// A section of `storage.cfg`.
#[derive(Debug, Default)]
pub struct Storage {
    /// Its type, such as `luna` or `dir`.
    pub kind: String,
    /// Its name.
    pub id: String,
    /// Empty for a type without a directory.
    pub path: String,
    /// The nodes that it is restricted to, separated by commas; empty for all nodes.
    pub nodes: String,
    /// No node uses it.
    pub is_disabled: bool,
    /// It is offline while nothing is mounted, as those of the type `luna` always are.
    requires_mount: bool,
}

impl Storage {
    /// Whether the guests of this node can use it.
    pub fn is_used_on(&self, host: &Host) -> bool {
        let host_name = host.text("proc/sys/kernel/hostname");
        let is_own_name = |name: &str| host_name.split('.').next() == Some(name.trim());
        let includes_node = self.nodes.is_empty() || self.nodes.split(',').any(is_own_name);
        includes_node && !self.is_disabled
    }
}

/// Fails if this node could never use the volume on `dir`.
pub(crate) fn check(host: &Host, dir: &Path) -> Result<()> {
    ensure!(host.has(PLUGIN), "this Proxmox VE node lacks the storage plugin; install luna-proxmox");
    let is_allowed = dir.to_string_lossy().chars().all(|letter| letter.is_ascii_alphanumeric() || "-/_.@".contains(letter));
    ensure!(is_allowed, "Proxmox VE allows only ASCII letters, digits and -_.@ in the path of a storage; choose another directory");
    Ok(())
}

/// All storages of the cluster.
pub fn storages(host: &Host) -> Vec<Storage> {
    let mut all: Vec<Storage> = Vec::new();
    for line in host.text("etc/pve/storage.cfg").lines().filter(|line| !line.trim_start().starts_with('#')) {
        if !line.starts_with(char::is_whitespace) {
            all.extend(line.split_once(':').map(|(kind, id)| Storage { kind: kind.into(), id: id.trim().into(), ..Storage::default() }));
            continue;
        }
        let Some(storage) = all.last_mut() else { continue };
        let (key, value) = line.trim().split_once(char::is_whitespace).unwrap_or((line.trim(), ""));
        match key {
            "path" => storage.path = value.trim().into(),
            "nodes" => storage.nodes = value.trim().into(),
            "disable" => storage.is_disabled = value.trim() != "0",
            "is_mountpoint" => storage.requires_mount = !["0", "no", "off", "false"].contains(&value.trim()),
            _ => {}
        }
    }
    all
}

/// The other nodes of the cluster that have not mounted the volume.
fn absent_nodes(host: &Host, goal: &Goal) -> Vec<String> {
    let cluster: serde_json::Value = serde_json::from_str(&host.text("etc/pve/.members")).unwrap_or_default();
    let members = Vec::from_iter(goal.mounted.iter().flat_map(|mounted| &mounted.members).filter_map(|name| name.split('.').next()));
    let nodes = cluster["nodelist"].as_object().into_iter().flat_map(serde_json::Map::keys);
    nodes.filter(|node| cluster["nodename"] != **node && !members.contains(&node.as_str())).cloned().collect()
}

/// What the cluster needs from this node.
pub(crate) enum Need {
    Nothing,
    Now(Gap),
    /// This is left to do, because other nodes come first.
    Later(String),
}

fn existing_storage(host: &Host, storage: &Storage) -> Need {
    let id = &storage.id;
    let (found, why, option) = if !storage.is_used_on(host) {
        let option = if storage.is_disabled { "--disable 0" } else { "--nodes LIST" };
        (format!("the storage {id} is not enabled on this node"), "its guests cannot use the volume", option)
    } else if storage.kind == "dir" && !storage.requires_mount {
        (format!("the storage {id} lacks is_mountpoint"), "without the mount, images would go to the local disk", "--is_mountpoint yes")
    } else {
        return Need::Nothing;
    };
    Need::Now(Gap::conflict("proxmox-storage", found, why, format!("pvesm set {id} {option}")))
}

pub(crate) fn storage(host: &Host, goal: &Goal) -> Need {
    let all = storages(host);
    let is_for_volume = |storage: &&Storage| match storage.kind.as_str() {
        "luna" => Path::new(&storage.path).starts_with(&goal.dir),
        kind => kind == "dir" && Path::new(&storage.path) == goal.dir,
    };
    if let Some(own) = all.iter().filter(is_for_volume).max_by_key(|storage| storage.is_used_on(host)) {
        return existing_storage(host, own);
    }
    let add = |id: &str| Action::run(&["pvesm", "add", "luna", id, "--path", &goal.dir.to_string_lossy(), "--content", "images,rootdir"]);
    let id = goal.storage_name();
    let why = "its guests cannot use the volume";
    if id == "local" || all.iter().any(|storage| storage.id == id) {
        let advice = format!("when all nodes have luna-proxmox, run: {}", add("NAME").lines().concat());
        return Need::Now(Gap::conflict("proxmox-storage", format!("the storage {id} is for something else"), why, advice));
    }
    match &absent_nodes(host, goal)[..] {
        [] => {
            let why = "add it only if every node has luna-proxmox, because a node without that would delete it";
            Need::Now(Gap::new("proxmox-storage", "Proxmox VE has no storage for the volume", why, vec![add(&id)]))
        }
        absent => Need::Later(format!(
            "Run luna setup on {}; the last node adds the storage. If a node is not to have the LUN, install luna-proxmox there, and run: {} \
             --nodes LIST",
            absent.join(", "),
            add(&id).lines().concat()
        )),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::gap::Mounted;
    use luna_client::temporary::Scratch;

    #[test]
    fn the_last_node_adds_the_storage() {
        let scratch = Scratch::create().unwrap();
        let host = Host { root: scratch.path().into() };
        std::fs::create_dir_all(host.path("etc/pve")).unwrap();
        std::fs::write(host.path("etc/pve/.members"), r#"{"nodename": "a", "nodelist": {"a": {}, "b": {}, "c": {}}}"#).unwrap();
        let need = |config: &str, members: &[&str]| {
            std::fs::write(host.path("etc/pve/storage.cfg"), config).unwrap();
            let mounted = Some(Mounted { members: members.iter().map(ToString::to_string).collect(), ..Mounted::default() });
            storage(&host, &Goal { dir: "/srv/vms".into(), mounted, ..Goal::default() })
        };
        let others = "lvm: fast\n\tvgname x\n\ndir: old\n\tpath /srv/vms2\n\ndir: isos\n\tpath /srv/vms/isos\n";
        assert!(matches!(need(others, &["b"]), Need::Later(text) if text.contains("on c;")));
        assert!(matches!(need(others, &["b", "c.example.org"]), Need::Now(gap) if gap.actions().len() == 1));
        assert!(matches!(need("lvm: vms\n\tvgname x\n", &["b", "c"]), Need::Now(gap) if gap.actions().is_empty()));
        for config in ["luna: x\n\tpath /srv/vms\n\tnodes b", "luna: x\n\tpath /srv/vms\n\tdisable", "dir: x\n\tpath /srv/vms"] {
            assert!(matches!(need(config, &[]), Need::Now(gap) if gap.actions().is_empty()), "{config}");
        }
        assert!(check(&host, Path::new("/srv/vms")).is_err());
        assert!(matches!(need("luna: mine\n\tpath /srv/vms/pve\n", &[]), Need::Nothing));
    }
}
