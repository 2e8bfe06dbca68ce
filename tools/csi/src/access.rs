//! The ways in which pods can use an image.

use crate::error::coded;
use crate::protocol::VolumeCapability;
use anyhow::{Context, Result, bail, ensure};

const SINGLE_NODE_WRITER: i32 = 1;
const SINGLE_NODE_READER_ONLY: i32 = 2;
const MULTI_NODE_READER_ONLY: i32 = 3;
const MULTI_NODE_MULTI_WRITER: i32 = 5;
const SINGLE_NODE_SINGLE_WRITER: i32 = 6;
const SINGLE_NODE_MULTI_WRITER: i32 = 7;

/// Who may use an image at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sharing {
    OnePod,
    OneNode,
    ManyNodes,
}

/// A volume capability that the driver supports.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Access {
    pub(crate) has_file_system: bool,
    pub(crate) sharing: Sharing,
    pub(crate) is_read_only: bool,
}

impl Access {
    pub(crate) fn parse(capability: &VolumeCapability) -> Result<Self> {
        let mode = capability.access_mode.as_ref().map_or(0, |mode| mode.value);
        let sharing = match mode {
            SINGLE_NODE_SINGLE_WRITER => Sharing::OnePod,
            SINGLE_NODE_WRITER | SINGLE_NODE_READER_ONLY | SINGLE_NODE_MULTI_WRITER => Sharing::OneNode,
            MULTI_NODE_READER_ONLY | MULTI_NODE_MULTI_WRITER => Sharing::ManyNodes,
            _ => bail!(coded!(InvalidArgument, "the access mode {mode} is not supported")),
        };
        let has_file_system = capability.mount.is_some();
        ensure!(has_file_system != capability.block.is_some(), coded!(InvalidArgument, "the access type must be either block or mount"));
        if let Some(mount) = &capability.mount {
            let fs_type = mount.fs_type.as_str();
            ensure!(matches!(fs_type, "" | "ext4"), coded!(InvalidArgument, "only ext4 is supported, not '{fs_type}'"));
            ensure!(
                sharing != Sharing::ManyNodes,
                coded!(InvalidArgument, "only one node can mount ext4; use 'volumeMode: Block' for a VM disk, or else ReadWriteOnce")
            );
        }
        Ok(Self { has_file_system, sharing, is_read_only: matches!(mode, SINGLE_NODE_READER_ONLY | MULTI_NODE_READER_ONLY) })
    }

    /// Checks all capabilities of a claim, and returns the one that allows the most.
    pub(crate) fn widest(capabilities: &[VolumeCapability]) -> Result<Self> {
        let all = capabilities.iter().map(Self::parse).collect::<Result<Vec<Self>>>()?;
        let widest = all.iter().max_by_key(|access| (access.sharing == Sharing::ManyNodes, !access.is_read_only));
        let widest = *widest.with_context(|| coded!(InvalidArgument, "the request has no volume capability"))?;
        let is_uniform = all.iter().all(|access| access.has_file_system == widest.has_file_system);
        ensure!(is_uniform, coded!(InvalidArgument, "a claim cannot be both a block device and a file system"));
        Ok(widest)
    }
}
