//! Accepts TCP connections from other hosts, and limits the number of handshakes in progress.
//!
//! Invariant: the number of handshakes is limited, and one address cannot use all of them. Every socket gets its options (`conn::tune`)
//! before the first byte. `admission` decides which host is accepted.

use crate::links::admission;
use crate::links::conn;
use crate::links::peers::Peers;
use crate::links::refusal::{Reason, Refused};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::yield_now;

/// Handshakes in progress, in total and from one IP address.
const MAX_HANDSHAKES: u32 = 256;
const MAX_PER_ADDRESS: u32 = 64;
/// Delay after a failed `accept`, for example without free file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// Number of handshakes in progress for each IP address.
type HandshakeCounts = Mutex<BTreeMap<IpAddr, u32>>;

/// Permission for one handshake. Dropping it decrements the count.
struct HandshakePermit(Arc<HandshakeCounts>, IpAddr);

impl HandshakePermit {
    fn acquire(handshakes: &Arc<HandshakeCounts>, address: IpAddr) -> Option<Self> {
        let mut counts = handshakes.lock();
        let total = counts.values().sum::<u32>();
        let same_address = counts.get(&address).copied().unwrap_or(0);
        if total >= MAX_HANDSHAKES || same_address >= MAX_PER_ADDRESS {
            return None;
        }
        counts.insert(address, same_address + 1);
        Some(Self(Arc::clone(handshakes), address))
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut counts = self.0.lock();
        match counts.get_mut(&self.1) {
            Some(n) if *n > 1 => *n -= 1,
            _ => drop(counts.remove(&self.1)),
        }
    }
}

/// Accepts connections until the network thread ends.
pub(crate) async fn accept_connections(peers: Arc<Peers>, listener: TcpListener) {
    let handshakes = Arc::default();
    loop {
        match listener.accept().await {
            Ok((stream, address)) => start_handshake(&peers, &handshakes, stream, address),
            Err(_) => tokio::time::sleep(ACCEPT_RETRY).await,
        }
        // many callers at once must not delay the members
        yield_now().await;
    }
}

/// Starts a task for the handshake of an incoming connection.
fn start_handshake(peers: &Arc<Peers>, handshakes: &Arc<HandshakeCounts>, stream: TcpStream, address: SocketAddr) {
    let Some(permit) = HandshakePermit::acquire(handshakes, address.ip()) else {
        let busy = Refused::new(Reason::Busy, "too many handshakes in progress");
        return peers.counters.refused.note(&busy, &address);
    };
    if let Err(e) = conn::tune(&stream) {
        return tracing::debug!(error = %e, %address, "cannot start a handshake");
    }
    let peers = Arc::clone(peers);
    tokio::spawn(async move {
        let _permit = permit;
        if let Err(r) = admission::accept(&peers, stream).await {
            peers.counters.refused.note(&r, &address);
        }
    });
}
