//! The messages of the Container Storage Interface, version 1, with only the fields that the driver uses. Secrets are never decoded.
//!
//! Messages with the same layout share one type, and a `oneof` is declared as optional fields, which is the same on the wire. `()` is an
//! empty message.

pub(crate) mod controller;
pub(crate) mod node;

use prost::Message;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct PluginInfo {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub vendor_version: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ProbeResponse {
    #[prost(message, optional, tag = "1")]
    pub ready: Option<bool>,
}

/// A message that consists of one enum value.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Choice {
    #[prost(int32, tag = "1")]
    pub value: i32,
}

/// A message that consists of the ID of a volume, a snapshot or a node.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Reference {
    #[prost(string, tag = "1")]
    pub id: String,
}

/// The reply to the capability calls of all three services.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Capabilities {
    #[prost(message, repeated, tag = "1")]
    pub capabilities: Vec<Capability>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Capability {
    #[prost(message, optional, tag = "1")]
    pub feature: Option<Choice>,
    #[prost(message, optional, tag = "2")]
    pub volume_expansion: Option<Choice>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct CapacityRange {
    #[prost(int64, tag = "1")]
    pub required_bytes: i64,
    #[prost(int64, tag = "2")]
    pub limit_bytes: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct VolumeCapability {
    #[prost(message, optional, tag = "1")]
    pub block: Option<()>,
    #[prost(message, optional, tag = "2")]
    pub mount: Option<MountVolume>,
    #[prost(message, optional, tag = "3")]
    pub access_mode: Option<Choice>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct MountVolume {
    #[prost(string, tag = "1")]
    pub fs_type: String,
    #[prost(string, repeated, tag = "2")]
    pub mount_flags: Vec<String>,
}

impl Capabilities {
    pub(crate) fn of(features: &[i32]) -> Self {
        let capability = |value: &i32| Capability { feature: Some(Choice { value: *value }), volume_expansion: None };
        Self { capabilities: features.iter().map(capability).collect() }
    }

    pub(crate) fn of_plugin() -> Self {
        const CONTROLLER_SERVICE: i32 = 1;
        const ONLINE: i32 = 1;
        let mut reply = Self::of(&[CONTROLLER_SERVICE]);
        reply.capabilities.push(Capability { feature: None, volume_expansion: Some(Choice { value: ONLINE }) });
        reply
    }
}
