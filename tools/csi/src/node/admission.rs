//! Decides which lock a pod needs, and in whose name. This keeps a VM from running twice: QEMU's own lock covers only one device node, and
//! each container has its own.
//!
//! Invariant: the replacement of a pod is never the same holder as that pod, even with the same name, owner and node.

use super::pods;
use crate::access::{Access, Sharing};
use crate::config::Config;
use crate::error::coded;
use crate::id::{file_name, is_plain};
use crate::parameters::{ObjectName, Parameters, RESERVED_PREFIX};
use crate::protocol::node::PublishRequest;
use anyhow::{Context, Result, ensure};
use luna_control::command::{AttachOptions, LockMode};
use luna_control::status::AttachedDisk;
use std::collections::BTreeMap;

/// Begins all holders of the driver. Daemons keep them while the driver is upgraded, so their form must not change.
const HOLDER_PREFIX: &str = "Kubernetes ";
/// KubeVirt sets this label on the target pod of a live migration, and on its hotplug pods.
const MIGRATION_LABEL: &str = "kubevirt.io/migrationJobUID";

struct Pod {
    name: ObjectName,
    uid: String,
}

impl Pod {
    /// The kubelet names the pod, because the CSIDriver object has `podInfoOnMount`.
    fn parse(context: &BTreeMap<String, String>) -> Result<Option<Self>> {
        let uid = context.get(&format!("{RESERVED_PREFIX}pod.uid")).filter(|uid| is_plain(uid)).cloned();
        Ok(ObjectName::parse(context, "pod.")?.zip(uid).map(|(name, uid)| Self { name, uid }))
    }

    fn holder(&self) -> String {
        format!("pod {} ({})", self.name, self.uid)
    }

    /// The lock for the only writer of a block device, and its holder.
    fn writer_lock(mut self, sharing: Sharing) -> Result<(LockMode, String)> {
        let metadata =
            pods::metadata(&self.name).with_context(|| coded!(Unavailable, "cannot read the pod {} from the API server", self.name))?;
        ensure!(metadata.uid == self.uid, coded!(Unavailable, "the pod {} has been replaced", self.name));
        let is_migrating = sharing == Sharing::ManyNodes && metadata.labels.contains_key(MIGRATION_LABEL);
        // KubeVirt's successive hotplug pods overlap, and act for the VM's pod, which owns them.
        if let Some(owner) =
            metadata.owner_references.into_iter().find(|owner| owner.kind == "Pod" && is_plain(&owner.name) && is_plain(&owner.uid))
        {
            self.name.name = owner.name;
            self.uid = owner.uid;
        }
        Ok((if is_migrating { LockMode::Shared } else { LockMode::Exclusive }, self.holder()))
    }
}

/// Whether the driver has made this attachment.
pub(super) fn is_ours(disk: &AttachedDisk) -> bool {
    disk.holder.as_ref().is_some_and(|holder| holder.starts_with(HOLDER_PREFIX))
}

pub(super) fn attach_options(config: &Config, request: &PublishRequest, access: Access) -> Result<AttachOptions> {
    let parameters = Parameters::parse(&request.volume_context)?;
    let pod = Pod::parse(&request.volume_context)?;
    let for_node = format!("pods of the node {}", config.node_name.as_deref().unwrap_or_default());
    let for_pod = pod.as_ref().map_or_else(|| format!("target {}", file_name(&request.target_path, 0)), Pod::holder);
    // A write that bypasses FUSE can fail when a path is added. A VM pauses then, but ext4 would lose data.
    let bypass_writes = parameters.bypass_writes && !access.has_file_system;
    let has_one_writer = parameters.has_one_writer && !access.has_file_system;
    let (mode, holder) = match (access.sharing, pod) {
        (Sharing::OnePod, _) => (LockMode::Exclusive, for_pod),
        (Sharing::OneNode, _) if !has_one_writer => (LockMode::Exclusive, for_node),
        (Sharing::ManyNodes, _) if !has_one_writer => (LockMode::Shared, for_node),
        _ if access.is_read_only => (LockMode::Read, "pods that only read it".to_owned()),
        (sharing, Some(pod)) => pod.writer_lock(sharing)?,
        (_, None) => (LockMode::Exclusive, for_pod),
    };
    Ok(AttachOptions { lock: Some(mode), holder: Some(format!("{HOLDER_PREFIX}{holder}")), bypass_writes, direct: false })
}
