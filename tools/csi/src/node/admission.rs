//! Decides which lock a pod needs, and in whose name. This keeps a VM from running twice: QEMU's own lock covers only one device node, and
//! each container has its own.
//!
//! Invariants:
//! - The replacement of a pod is never the same holder as that pod, even with the same name, owner and node.
//! - The target of a migration shares a lock only with holders of its own VM. One of them must hold the image before and after the target
//!   locks it, so no exclusive lock was granted in between. Without such a holder the target needs an exclusive lock, which is also
//!   refused for the sake of a host that does not answer.

use super::holder::{Holder, Pod, Workload};
use crate::access::{Access, Sharing};
use crate::api::Missing;
use crate::config::Config;
use crate::error::coded;
use crate::id::file_name;
use crate::parameters::Parameters;
use crate::protocol::node::PublishRequest;
use anyhow::{Result, ensure};
use luna_client::attach::Image;
use luna_control::command::{AttachOptions, LockMode};
use luna_control::status::AttachedDisk;
use luna_inventory::kubernetes::HOLDER_PREFIX;

/// KubeVirt sets this label on the target pod of a live migration, and on its hotplug pods.
const MIGRATION_LABEL: &str = "kubevirt.io/migrationJobUID";
/// CDI's pods have their role in this label.
const CDI_LABEL: &str = "cdi.kubevirt.io";
/// The pod that reads the source of a copying clone. CDI does not give it `readOnly`, because some drivers refuse that for block devices.
const CLONE_SOURCE: &str = "cdi-clone-source";

/// How to attach an image for a pod.
pub(super) struct Admission {
    pub(super) options: AttachOptions,
    migration: Option<Migration>,
}

/// A target that joins its VM.
struct Migration {
    workload: Workload,
    /// The hosts on which the VM held the image before the target locked it.
    source_hosts: Vec<String>,
}

struct Lock {
    mode: LockMode,
    holder: String,
    migration: Option<Migration>,
}

impl Lock {
    fn new(mode: LockMode, holder: String) -> Self {
        Self { mode, holder, migration: None }
    }

    fn for_readers() -> Self {
        Self::new(LockMode::Read, format!("{HOLDER_PREFIX}pods that only read it"))
    }

    /// The lock for a pod without `readOnly`, on a block device with one writer. `attachment` is that of the image on this node.
    fn for_pod(pod: Pod, sharing: Sharing, image: &Image, attachment: Option<&AttachedDisk>) -> Result<Self> {
        let metadata = pod.metadata()?;
        if metadata.labels.get(CDI_LABEL).is_some_and(|role| role == CLONE_SOURCE) {
            return Ok(Self::for_readers());
        }
        let is_migrating = sharing == Sharing::ManyNodes && metadata.labels.contains_key(MIGRATION_LABEL);
        // KubeVirt's successive hotplug pods overlap, and act for the VM's pod, which owns them.
        let owner = pod.owner(&metadata);
        let workload = match owner.as_ref().map_or(Ok(metadata), Pod::metadata) {
            Ok(metadata) => Workload::of(&metadata),
            Err(error) if error.is::<Missing>() && !is_migrating => Workload::Other,
            Err(error) => return Err(error),
        };
        let source_hosts = if is_migrating { hosts_of(&workload, image)? } else { None };
        let migration = source_hosts.map(|source_hosts| Migration { workload: workload.clone(), source_hosts });
        let pod = owner.unwrap_or(pod);
        // The daemon knows a holder only by its exact name, which an earlier driver may have chosen.
        let present = attachment.and_then(|disk| Holder::parse(disk.holder.as_deref()?)).filter(|holder| holder.pod.uid == pod.uid);
        let holder = present.unwrap_or(Holder { pod, workload: Some(workload) }).to_string();
        Ok(Self { mode: if migration.is_some() { LockMode::Shared } else { LockMode::Exclusive }, holder, migration })
    }
}

/// The hosts on which this workload holds the image. `None` if it holds it nowhere, or if anybody else has locked it or writes to it.
fn hosts_of(workload: &Workload, image: &Image) -> Result<Option<Vec<String>>> {
    let mut users = image.users()?;
    users.retain(|user| user.locked || user.processes.iter().any(|process| process.writable));
    for user in &users {
        if !user.holder.as_deref().and_then(Holder::parse).map_or(Ok(false), |holder| holder.runs(workload))? {
            return Ok(None);
        }
    }
    Ok((!users.is_empty()).then(|| users.into_iter().map(|user| user.host).collect()))
}

/// Whether the driver has made this attachment.
pub(super) fn is_ours(disk: &AttachedDisk) -> bool {
    disk.holder.as_ref().is_some_and(|holder| holder.starts_with(HOLDER_PREFIX))
}

impl Admission {
    /// `attachment` is that of the image on this node.
    pub(super) fn plan(
        config: &Config,
        request: &PublishRequest,
        access: Access,
        image: &Image,
        attachment: Option<&AttachedDisk>,
    ) -> Result<Self> {
        let parameters = Parameters::parse(&request.volume_context)?;
        let pod = Pod::parse(&request.volume_context)?;
        let for_node = format!("{HOLDER_PREFIX}pods of the node {}", config.node_name.as_deref().unwrap_or_default());
        let for_target = || format!("{HOLDER_PREFIX}target {}", file_name(&request.target_path, 0));
        let for_pod = pod.clone().map_or_else(for_target, |pod| Holder { pod, workload: None }.to_string());
        // A write that bypasses FUSE can fail when a path is added. A VM pauses then, but ext4 would lose data.
        let bypass_writes = parameters.bypass_writes && !access.has_file_system;
        let has_one_writer = !parameters.has_many_writers && !access.has_file_system;
        let Lock { mode, holder, migration } = match (access.sharing, pod) {
            (Sharing::OnePod, _) => Lock::new(LockMode::Exclusive, for_pod),
            (Sharing::OneNode, _) if !has_one_writer => Lock::new(LockMode::Exclusive, for_node),
            (Sharing::ManyNodes, _) if !has_one_writer => Lock::new(LockMode::Shared, for_node),
            _ if access.is_read_only => Lock::for_readers(),
            (sharing, Some(pod)) => Lock::for_pod(pod, sharing, image, attachment)?,
            (_, None) => Lock::new(LockMode::Exclusive, for_pod),
        };
        Ok(Self { options: AttachOptions { lock: Some(mode), holder: Some(holder), bypass_writes, direct: false }, migration })
    }

    /// Call this when the image is attached, and before the pod gets its device.
    pub(super) fn confirm(&self, image: &Image) -> Result<()> {
        let Some(Migration { workload, source_hosts }) = &self.migration else { return Ok(()) };
        let has_source = hosts_of(workload, image)?.is_some_and(|hosts| hosts.iter().any(|host| source_hosts.contains(host)));
        ensure!(has_source, coded!(Unavailable, "the users of the image have changed while the target of the migration was locking it"));
        Ok(())
    }
}
