//! The storage of Proxmox VE for a volume.
//!
//! Invariant: it is added only when every node has the volume mounted, and so has passed the check for the plugin. A node without the plugin
//! would delete it from the configuration of the whole cluster.

use crate::action::Action;
use crate::gap::{Gap, Goal};
use crate::host::Host;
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

pub(crate) fn storage(host: &Host, goal: &Goal) -> Need {
    let all = storages(host);
    if all.iter().any(|storage| Path::new(&storage.path).starts_with(&goal.dir)) {
        return Need::Nothing;
    }
    let add = |id: &str| Action::run(&["pvesm", "add", "luna", id, "--path", &goal.dir.to_string_lossy(), "--content", "images,rootdir"]);
    let id = goal.storage_name();
    let why = "its guests cannot use the volume";
    if all.iter().any(|storage| storage.id == id) {
        let advice = format!("when all nodes have luna-proxmox, run: {}", add("NAME").lines().concat());
        return Need::Now(Gap::conflict("proxmox-storage", format!("the storage {id} is for something else"), why, advice));
    }
    match &absent_nodes(host, goal)[..] {
        [] => Need::Now(Gap::new("proxmox-storage", "Proxmox VE has no storage for the volume", why, vec![add(&id)])),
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
        let others = "lvm: fast\n\tvgname x\n\ndir: old\n\tpath /srv/vms2\n";
        assert!(matches!(need(others, &["b"]), Need::Later(text) if text.contains("on c;")));
        assert!(matches!(need(others, &["b", "c.example.org"]), Need::Now(gap) if gap.actions().len() == 1));
        assert!(matches!(need("lvm: vms\n\tvgname x\n", &["b", "c"]), Need::Now(gap) if gap.actions().is_empty()));
        assert!(matches!(need("luna: mine\n\tpath /srv/vms/pve\n", &[]), Need::Nothing));
    }
}
