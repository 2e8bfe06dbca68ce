//! The options for opening a LUN.

use crate::{LeaseGate, Reservation};
use luna_format::VolumeId;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Called before a write is sent again over a new connection. `false` fails the write: with `LunError::Aborted` if its
/// first copy can no longer take effect, and otherwise with `LunError::Gone`.
pub type ResendHook = Arc<dyn Fn() -> bool + Send + Sync>;

/// Volume and identity of a LUN, when they are known.
pub type LunIdentity = Arc<OnceLock<(VolumeId, [u8; 16])>>;

/// Options of [`crate::open`].
#[derive(Clone)]
pub struct OpenOptions {
    /// Fail all writes. The target may then be read-only.
    pub read_only: bool,
    /// Claim a block device with O_EXCL, as mkfs programs do. Fails if this machine has it mounted, mapped or claimed, and prevents
    /// that while the LUN is open.
    pub exclusive: bool,
    /// Use O_DIRECT on files and devices where possible. Needed when several hosts share a device.
    pub direct: bool,
    /// The identity of this host for `luna serve`: `NAME` or `NAME#INCARNATION`. Other servers do not get it.
    pub client_name: Option<String>,
    /// Refuse a server that is read-only or does not promise coherence between connections. A shared mount needs this.
    pub need_multi_conn: bool,
    /// Connections of the data queue; 0 means 1. Always 1 if the server does not promise coherence.
    pub connections: usize,
    /// Only `Lun::disk` will be used, so the data queue gets no connection of its own. All hosts share the limit of the server.
    pub disk_only: bool,
    /// After a connection has broken: how long to try to reconnect before all requests in flight fail.
    pub reconnect: Duration,
    /// Time limit for one connection attempt or handshake.
    pub connect_timeout: Duration,
    /// How long `luna serve` may be silent while requests are in flight, before the connection counts as broken. Other servers may also be silent for
    /// the time `reconnect`.
    pub request_timeout: Duration,
    /// Checks the membership of this host before a write is sent again; `None` always allows it.
    pub resend_ok: Option<ResendHook>,
    /// The LUN that an NBD server must have on each new connection, once this is set: volume and identity of the LUN. Until it has, the LUN
    /// counts as unreachable.
    pub identity: Option<LunIdentity>,
    /// The NBD export is only for this host. If the server does not know it any more, this host is fenced. Any other export can come back.
    pub has_own_export: bool,
    /// Checked before each request, and again before a flush or forced write completes; `None` is always open.
    pub gate: Option<Arc<LeaseGate>>,
    /// A write fails if the LUN has no space for it. Otherwise it waits, if there is a lease gate.
    pub fails_when_full: bool,
    /// This host's registration at the device, if it has one. Writes check it first.
    pub reservation: Option<Arc<Reservation>>,
}

impl Default for OpenOptions {
    fn default() -> Self {
        Self {
            read_only: false,
            exclusive: false,
            direct: true,
            client_name: None,
            need_multi_conn: false,
            connections: 0,
            disk_only: false,
            reconnect: Duration::from_secs(30),
            connect_timeout: Duration::from_secs(5),
            request_timeout: Duration::from_secs(30),
            resend_ok: None,
            identity: None,
            has_own_export: false,
            gate: None,
            fails_when_full: false,
            reservation: None,
        }
    }
}

impl OpenOptions {
    /// Whether writes wait while the LUN has no space for them.
    pub(crate) fn waits_for_space(&self) -> bool {
        self.gate.is_some() && !self.fails_when_full
    }
}

impl std::fmt::Debug for OpenOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OpenOptions")
            .field("read_only", &self.read_only)
            .field("direct", &self.direct)
            .field("client_name", &self.client_name)
            .field("need_multi_conn", &self.need_multi_conn)
            .field("connections", &self.connections)
            .field("reconnect", &self.reconnect)
            .finish_non_exhaustive()
    }
}
