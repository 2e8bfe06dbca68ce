//! The messages of the Node service.

use super::{CapacityRange, VolumeCapability};
use prost::Message;
use std::collections::BTreeMap;

const GET_VOLUME_STATS: i32 = 2;
const EXPAND_VOLUME: i32 = 3;
const SINGLE_NODE_MULTI_WRITER: i32 = 5;
pub(crate) const FEATURES: &[i32] = &[GET_VOLUME_STATS, EXPAND_VOLUME, SINGLE_NODE_MULTI_WRITER];

pub(crate) const UNIT_BYTES: i32 = 1;
pub(crate) const UNIT_INODES: i32 = 2;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct PublishRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "4")]
    pub target_path: String,
    #[prost(message, optional, tag = "5")]
    pub volume_capability: Option<VolumeCapability>,
    #[prost(bool, tag = "6")]
    pub readonly: bool,
    #[prost(btree_map = "string, string", tag = "8")]
    pub volume_context: BTreeMap<String, String>,
}

/// The request of `NodeUnpublishVolume` and of `NodeGetVolumeStats`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct PublishedVolume {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "2")]
    pub path: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct StatsResponse {
    #[prost(message, repeated, tag = "1")]
    pub usage: Vec<Usage>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Usage {
    #[prost(int64, tag = "1")]
    pub available: i64,
    #[prost(int64, tag = "2")]
    pub total: i64,
    #[prost(int64, tag = "3")]
    pub used: i64,
    #[prost(int32, tag = "4")]
    pub unit: i32,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ExpandRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "2")]
    pub volume_path: String,
    #[prost(message, optional, tag = "3")]
    pub capacity_range: Option<CapacityRange>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ExpandResponse {
    #[prost(int64, tag = "1")]
    pub capacity_bytes: i64,
}
