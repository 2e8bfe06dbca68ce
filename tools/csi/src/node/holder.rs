//! The names in which the driver holds locks, and the VM that a pod belongs to.
//!
//! Invariant: daemons keep these names while the driver is upgraded, and other nodes read them, so every released form stays readable.

use crate::api::{self, Metadata, Missing};
use crate::error::coded;
use crate::id::is_plain;
use crate::parameters::{ObjectName, RESERVED_PREFIX};
use anyhow::{Context, Result, ensure};
use luna_inventory::kubernetes::HOLDER_PREFIX;
use std::collections::BTreeMap;
use std::fmt;

const OF_VM: &str = " of the VM ";
const WITHOUT_VM: &str = " without a VM";
/// KubeVirt sets this label on all launcher pods of a VM, to the UID of its `VirtualMachineInstance`.
const VM_LABEL: &str = "kubevirt.io/created-by";

#[derive(Clone)]
pub(super) struct Pod {
    name: ObjectName,
    pub(super) uid: String,
}

/// What a pod runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Workload {
    /// The VM with this UID.
    Vm(String),
    Other,
}

/// A pod as the holder of a lock.
pub(super) struct Holder {
    pub(super) pod: Pod,
    /// `None` if its name has none, because the API server was not asked.
    pub(super) workload: Option<Workload>,
}

impl Pod {
    /// The kubelet names the pod, because the CSIDriver object has `podInfoOnMount`.
    pub(super) fn parse(context: &BTreeMap<String, String>) -> Result<Option<Self>> {
        let uid = context.get(&format!("{RESERVED_PREFIX}pod.uid")).filter(|uid| is_plain(uid)).cloned();
        Ok(ObjectName::parse(context, "pod.")?.zip(uid).map(|(name, uid)| Self { name, uid }))
    }

    pub(super) fn metadata(&self) -> Result<Metadata> {
        let metadata = self.metadata_by_name()?;
        ensure!(metadata.uid == self.uid, Missing(format!("the pod {} has been replaced", self.name)));
        Ok(metadata)
    }

    /// That of whichever pod has its name now.
    fn metadata_by_name(&self) -> Result<Metadata> {
        api::pod_metadata(&self.name).with_context(|| coded!(Unavailable, "cannot read the pod {} from the API server", self.name))
    }

    /// The pod that owns this one. `metadata` is that of this one.
    pub(super) fn owner(&self, metadata: &Metadata) -> Option<Self> {
        let owner = metadata.owner_references.iter().find(|owner| owner.kind == "Pod" && is_plain(&owner.name) && is_plain(&owner.uid))?;
        Some(Self { name: ObjectName { namespace: self.name.namespace.clone(), name: owner.name.clone() }, uid: owner.uid.clone() })
    }
}

impl Workload {
    pub(super) fn of(metadata: &Metadata) -> Self {
        let of_owner = || metadata.owner_references.iter().find(|owner| owner.kind == "VirtualMachineInstance").map(|owner| &owner.uid);
        metadata.labels.get(VM_LABEL).or_else(of_owner).filter(|uid| is_plain(uid)).cloned().map_or(Self::Other, Self::Vm)
    }
}

impl Holder {
    /// `None` for any other holder, such as a node, the readers, or an administrator.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (name, rest) = text.strip_prefix(HOLDER_PREFIX)?.strip_prefix("pod ")?.split_once(" (")?;
        let (namespace, name) = name.split_once('/').filter(|(namespace, name)| is_plain(namespace) && is_plain(name))?;
        let (uid, suffix) = rest.split_once(')')?;
        let workload = match suffix {
            "" => None,
            WITHOUT_VM => Some(Workload::Other),
            _ => Some(Workload::Vm(suffix.strip_prefix(OF_VM)?.to_owned())),
        };
        let name = ObjectName { namespace: namespace.to_owned(), name: name.to_owned() };
        Some(Self { pod: Pod { name, uid: uid.to_owned() }, workload })
    }

    /// Whether it runs this workload. If its name does not tell and the API server has no such pod, it is assumed to, so that its VM
    /// can always migrate. Fails if the API server does not answer.
    pub(super) fn runs(&self, workload: &Workload) -> Result<bool> {
        if let Some(own) = &self.workload {
            return Ok(own == workload);
        }
        match self.pod.metadata_by_name() {
            // KubeVirt never uses the name of a pod again.
            Ok(metadata) => Ok(metadata.uid == self.pod.uid && Workload::of(&metadata) == *workload),
            Err(error) if error.is::<Missing>() => Ok(true),
            Err(error) => Err(error),
        }
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{HOLDER_PREFIX}pod {} ({})", self.pod.name, self.pod.uid)?;
        match &self.workload {
            Some(Workload::Vm(uid)) => write!(f, "{OF_VM}{uid}"),
            Some(Workload::Other) => f.write_str(WITHOUT_VM),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_released_form_of_a_pod_is_read() {
        for (text, workload) in [
            ("Kubernetes pod shop/web-0 (1)", None),
            ("Kubernetes pod shop/web-0 (1) without a VM", Some(Workload::Other)),
            ("Kubernetes pod shop/web-0 (1) of the VM 2", Some(Workload::Vm("2".into()))),
        ] {
            let holder = Holder::parse(text).expect("a pod");
            assert_eq!(holder.workload, workload);
            assert_eq!(holder.to_string(), text);
        }
        for text in ["Kubernetes pods that only read it", "Kubernetes pods of the node a", "Kubernetes target x", "pod shop/web-0 (1)"] {
            assert!(Holder::parse(text).is_none(), "{text}");
        }
    }
}
