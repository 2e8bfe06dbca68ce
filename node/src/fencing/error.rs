//! The errors of the targets that fence hosts.

use luna_control::qmp::QmpError;
use std::path::PathBuf;
use std::time::Duration;

/// Why a target cannot admit or fence an incarnation.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    /// The option `fence_qmp` was given for another kind of LUN.
    #[error("fence_qmp needs a LUN that is an NBD export of a qemu-storage-daemon")]
    NotNbd,
    /// The target stands for all LUNs of a volume.
    #[error("each LUN is entered on its own")]
    SeveralLuns,
    /// A `qemu-storage-daemon` has not added or deleted an export.
    #[error("qemu-storage-daemon at {}: {source}", socket.display())]
    StorageDaemon {
        /// Its QMP socket.
        socket: PathBuf,
        /// What has failed.
        source: ExportError,
    },
}

/// Why an export of a `qemu-storage-daemon` was not added or deleted.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// The daemon is not running.
    #[error("no process listens there ({0})")]
    NotRunning(#[source] std::io::Error),
    /// A command has failed.
    #[error(transparent)]
    Qmp(#[from] QmpError),
    /// The block node of the LUN with this export name is unknown.
    #[error("no export has the id '{0}', and several nodes are exported; use the name of the LUN's export also as its id")]
    AmbiguousNode(String),
    /// The export of this mount no longer exists.
    #[error("the export of this host was deleted: the host was fenced, or the storage daemon has restarted")]
    Fenced,
    /// Another LUN of the volume, or a copy of the volume, has an export of this name.
    #[error("the export {0} already exists for another LUN; fence_qmp supports only one LUN per volume, and no copy of it")]
    NameInUse(String),
    /// The exports are unknown.
    #[error("the reply to query-block-exports is not a list")]
    NotAList,
    /// The export is still shutting down.
    #[error("export {id} still has requests in flight after {} s", timeout.as_secs())]
    InFlight {
        /// Its id.
        id: String,
        /// How long this host has waited.
        timeout: Duration,
    },
}
