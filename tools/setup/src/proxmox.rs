//! The storage of Proxmox VE for a volume.
//!
//! Invariants:
//! - A storage of the type `luna` is added only when every node has the volume mounted. A node without the plugin would delete it from the
//!   configuration of the whole cluster, and `luna setup` mounts on such a node only for a directory storage.
//! - A directory storage is added by the first node, so that no later one chooses the plugin. It is offline wherever nothing is mounted.

use crate::action::Action;
use crate::gap::{Gap, Goal, Need};
use crate::host::Host;
use anyhow::{Result, bail, ensure};
use luna_client::manual::page;
use luna_guests::storage_config::{self, Section};
use std::path::Path;

/// Where the package `luna-proxmox` puts the plugin.
pub const PLUGIN: &str = "usr/share/perl5/PVE/Storage/Custom/LunaPlugin.pm";

/// By default, Proxmox VE preallocates the metadata of qcow2 images, which is slow on Luna and takes space.
const DIRECTORY_OPTIONS: [&str; 6] = ["--is_mountpoint", "yes", "--shared", "1", "--preallocation", "off"];

/// A section of `storage.cfg`.
#[derive(Debug)]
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
    /// All nodes see the same files.
    is_shared: bool,
    /// The value of `is_mountpoint`: a boolean that refers to `path`, or another directory.
    mount_point: String,
}

impl Storage {
    /// Whether a directory storage is offline while nothing is mounted on `dir`.
    pub fn requires_mount_on(&self, dir: &Path) -> bool {
        let is_own_path = ["1", "yes", "on", "true"].iter().any(|word| self.mount_point.eq_ignore_ascii_case(word));
        let mount_point = if is_own_path { &self.path } else { &self.mount_point };
        Path::new(mount_point) == dir
    }

    /// Whether it is the storage for the disks on the volume at `dir`.
    fn is_for(&self, dir: &Path) -> bool {
        match self.kind.as_str() {
            "luna" => Path::new(&self.path).starts_with(dir),
            kind => kind == "dir" && Path::new(&self.path) == dir,
        }
    }

    /// Whether the guests of this node can use it.
    pub fn is_used_on(&self, host: &Host) -> bool {
        let host_name = host.text("proc/sys/kernel/hostname");
        let is_own_name = |name: &str| host_name.split('.').next() == Some(name.trim());
        let includes_node = self.nodes.is_empty() || self.nodes.split(',').any(is_own_name);
        includes_node && !self.is_disabled
    }
}

/// Fails if this node could never use the volume, or would delete a storage.
pub(crate) fn check(host: &Host, goal: &Goal) -> Result<()> {
    let dir = &goal.dir;
    if !host.has(PLUGIN) {
        let all = storages(host);
        if let Some(storage) = all.iter().find(|storage| storage.kind == "luna") {
            bail!("this Proxmox VE node lacks the storage plugin, which the storage {} needs; install luna-proxmox", storage.id);
        }
        ensure!(
            goal.avoids_plugin || all.iter().any(|storage| storage.is_for(dir)),
            "this Proxmox VE node lacks the storage plugin; install luna-proxmox, or add --no-plugin for a directory storage"
        );
    }
    let is_allowed = dir.to_string_lossy().chars().all(|letter| letter.is_ascii_alphanumeric() || "-/_.@".contains(letter));
    ensure!(is_allowed, "Proxmox VE allows only ASCII letters, digits and -_.@ in the path of a storage; choose another directory");
    Ok(())
}

/// All storages of the cluster.
pub fn storages(host: &Host) -> Vec<Storage> {
    let storage = |section: &Section<'_>| Storage {
        kind: section.kind.into(),
        id: section.id.into(),
        path: section.get("path").unwrap_or_default().into(),
        nodes: section.get("nodes").unwrap_or_default().into(),
        is_disabled: section.is_set("disable"),
        is_shared: section.is_set("shared"),
        mount_point: section.get("is_mountpoint").unwrap_or_default().into(),
    };
    storage_config::parse(&host.text("etc/pve/storage.cfg")).iter().map(storage).collect()
}

/// The other nodes of the cluster that have not mounted the volume.
fn absent_nodes(host: &Host, goal: &Goal) -> Vec<String> {
    let cluster: serde_json::Value = serde_json::from_str(&host.text("etc/pve/.members")).unwrap_or_default();
    let members = Vec::from_iter(goal.mounted.iter().flat_map(|mounted| &mounted.members).filter_map(|name| name.split('.').next()));
    let nodes = cluster["nodelist"].as_object().into_iter().flat_map(serde_json::Map::keys);
    nodes.filter(|node| cluster["nodename"] != **node && !members.contains(&node.as_str())).cloned().collect()
}

fn existing_storage(host: &Host, goal: &Goal, storage: &Storage) -> Need {
    let id = &storage.id;
    let is_directory = storage.kind == "dir";
    let (found, why, option) = if !storage.is_used_on(host) {
        let option = if storage.is_disabled { "--disable 0" } else { "--nodes LIST" };
        (format!("the storage {id} is not enabled on this node"), "its guests cannot use the volume", option)
    } else if is_directory && !storage.requires_mount_on(&goal.dir) {
        (format!("the storage {id} lacks is_mountpoint"), "without the mount, images would go to the local disk", "--is_mountpoint yes")
    } else if is_directory && !storage.is_shared {
        return Need::Later(format!("Let guests migrate without a copy of their disks, and restart under HA: pvesm set {id} --shared 1"));
    } else if !is_directory && goal.avoids_plugin {
        return Need::Later(format!("The storage {id} keeps using the plugin. To change that, see {}.", page("reference/proxmox.md")));
    } else {
        return Need::Nothing;
    };
    Need::Now(Gap::conflict("proxmox-storage", found, why, format!("pvesm set {id} {option}")))
}

fn add_command(goal: &Goal, id: &str) -> Action {
    let path = goal.dir.to_string_lossy();
    let (kind, options) = if goal.avoids_plugin { ("dir", &DIRECTORY_OPTIONS[..]) } else { ("luna", &[][..]) };
    Action::run(&[&["pvesm", "add", kind, id, "--path", &path, "--content", "images,rootdir"], options].concat())
}

pub(crate) fn storage(host: &Host, goal: &Goal) -> Need {
    let all = storages(host);
    if let Some(own) = all.iter().filter(|storage| storage.is_for(&goal.dir)).max_by_key(|storage| storage.is_used_on(host)) {
        return existing_storage(host, goal, own);
    }
    let add = |id: &str| add_command(goal, id);
    let id = goal.storage_name();
    let why = "its guests cannot use the volume";
    if id == "local" || all.iter().any(|storage| storage.id == id) {
        let condition = if goal.avoids_plugin { "" } else { "when all nodes have luna-proxmox, " };
        let advice = format!("{condition}run: {}", add("NAME").lines().concat());
        return Need::Now(Gap::conflict("proxmox-storage", format!("the storage {id} is for something else"), why, advice));
    }
    if goal.avoids_plugin {
        return Need::Now(Gap::new("proxmox-storage", "Proxmox VE has no storage for the volume", why, vec![add(&id)]));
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
        assert!(matches!(need("dir: x\n\tpath /srv/vms\n\tis_mountpoint /", &[]), Need::Now(gap) if gap.actions().is_empty()));
        assert!(matches!(need("dir: x\n\tpath /srv/vms\n\tis_mountpoint 1", &[]), Need::Later(text) if text.ends_with("--shared 1")));
        assert!(matches!(need("dir: x\n\tpath /srv/vms\n\tis_mountpoint /srv/vms/\n\tshared 1", &[]), Need::Nothing));
        assert!(matches!(need("luna: mine\n\tpath /srv/vms/pve\n", &[]), Need::Nothing));
    }

    #[test]
    fn a_node_without_the_plugin_needs_a_cluster_without_it() {
        let scratch = Scratch::create().unwrap();
        let host = Host { root: scratch.path().into() };
        std::fs::create_dir_all(host.path("etc/pve")).unwrap();
        for (config, avoids_plugin, is_accepted) in [
            ("", false, false),
            ("", true, true),
            ("dir: vms\n\tpath /srv/vms\n", false, true),
            ("dir: vms\n\tpath /srv/vms\n\nluna: other\n\tpath /srv/other\n", true, false),
        ] {
            std::fs::write(host.path("etc/pve/storage.cfg"), config).unwrap();
            let goal = Goal { dir: "/srv/vms".into(), avoids_plugin, ..Goal::default() };
            assert_eq!(check(&host, &goal).is_ok(), is_accepted, "{config}");
        }
    }
}
