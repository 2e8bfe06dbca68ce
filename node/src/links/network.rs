//! The network thread: runs all connections of this host to other hosts, with a tokio runtime.
//!
//! It accepts and opens connections, does the handshakes, receives and delivers messages, and maintains the links. A thread that sends a
//! message writes it to the socket itself (`conn`); the network thread only sends what the socket did not accept at once.
//!
//! Invariant: nothing on this thread waits for a disk or for another host, or all connections would wait. While no handshake is in progress,
//! no timer of tokio runs: the kernel would have to program a timer for each message, which takes 2 us. So the ticks come from the router
//! thread ([`Peers::tick`]).

use crate::links::admission;
use crate::links::conn;
use crate::links::listener;
use crate::links::peers::Peers;
use crate::options;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Builder;
use tokio::task::{JoinHandle, yield_now};

/// After a change of address, the former one stays open until the other hosts have surely read a heartbeat with the new one.
const FORMER_ADDRESS_TIME: Duration = Duration::from_secs(30);

/// Starts the thread. It accepts connections on `listener`, and ends after [`Peers::stop`].
pub fn start(peers: &Arc<Peers>, listener: TcpListener) -> io::Result<()> {
    let runtime = Builder::new_current_thread().enable_io().enable_time().build()?;
    let listener = {
        let _context = runtime.enter();
        adopt(peers, listener)?
    };
    let peers = Arc::clone(peers);
    luna_sys::threads::spawn("luna-net", move || runtime.block_on(run(peers, listener)))?;
    Ok(())
}

fn adopt(peers: &Peers, listener: TcpListener) -> io::Result<tokio::net::TcpListener> {
    conn::limit_segments(&listener)?;
    listener.set_nonblocking(true)?;
    let addresses = options::own_addresses(&listener)?;
    let copy = listener.try_clone()?;
    let listener = tokio::net::TcpListener::from_std(listener)?;
    peers.set_own_addresses(addresses);
    *peers.listener.lock() = Some(copy);
    Ok(listener)
}

/// Moves to the address that a restart has added to the mount options. Call it only after the commit: a rollback has the old socket alone,
/// and a host whose announced address refuses connections is taken for crashed. For the same reason, a failure changes nothing.
pub(crate) fn follow_option(peers: &Peers, wanted: SocketAddr) {
    let bound = peers.listener.lock().as_ref().and_then(|listener| listener.local_addr().ok());
    if bound.is_some_and(|bound| options::is_listening_as_wanted(bound, wanted)) {
        return;
    }
    match TcpListener::bind(wanted) {
        Ok(listener) => {
            *peers.next_listener.lock() = Some(listener);
            peers.ticked.notify_one();
        }
        Err(error) => tracing::warn!(%error, %wanted, "cannot listen on the new address, so the previous one stays"),
    }
}

fn switch_listener(peers: &Arc<Peers>, listener: TcpListener, accepting: &mut JoinHandle<()>) -> io::Result<()> {
    let announced = options::announced(&listener)?;
    let listener = adopt(peers, listener)?;
    let former = std::mem::replace(accepting, tokio::spawn(listener::accept_connections(Arc::clone(peers), listener)));
    tracing::info!(addresses = ?announced, "announcing the new addresses of this host");
    peers.events.own_addresses_changed(announced);
    tokio::spawn(async move {
        tokio::time::sleep(FORMER_ADDRESS_TIME).await;
        former.abort();
    });
    Ok(())
}

async fn run(peers: Arc<Peers>, listener: tokio::net::TcpListener) {
    let mut accepting = tokio::spawn(listener::accept_connections(Arc::clone(&peers), listener));
    // a task of its own: tokio runs it in turn with the tasks that read, but runs the future of `block_on` before them
    let _ = tokio::spawn(async move {
        while !peers.is_stopping() {
            peers.ticked.notified().await;
            // if this process was stopped for a while, first read what has arrived: otherwise all peers would count as silent
            yield_now().await;
            admission::maintain_links(&peers);
            let next_listener = peers.next_listener.lock().take();
            if let Some(Err(error)) = next_listener.map(|listener| switch_listener(&peers, listener, &mut accepting)) {
                tracing::warn!(%error, "cannot listen on the new address, so the previous one stays");
            }
        }
    })
    .await;
}
