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
use std::net::TcpListener;
use std::sync::Arc;
use tokio::runtime::Builder;
use tokio::task::yield_now;

/// Starts the thread. It accepts connections on `listener`, and ends after [`Peers::stop`].
pub fn start(peers: &Arc<Peers>, listener: TcpListener) -> io::Result<()> {
    let runtime = Builder::new_current_thread().enable_io().enable_time().build()?;
    conn::limit_segments(&listener)?;
    peers.set_own_addresses(options::own_addresses(&listener)?);
    listener.set_nonblocking(true)?;
    *peers.listener.lock() = Some(listener.try_clone()?);
    let listener = {
        let _context = runtime.enter();
        tokio::net::TcpListener::from_std(listener)?
    };
    let peers = Arc::clone(peers);
    luna_sys::threads::spawn("luna-net", move || runtime.block_on(run(peers, listener)))?;
    Ok(())
}

async fn run(peers: Arc<Peers>, listener: tokio::net::TcpListener) {
    tokio::spawn(listener::accept_connections(Arc::clone(&peers), listener));
    // a task of its own: tokio runs it in turn with the tasks that read, but runs the future of `block_on` before them
    let _ = tokio::spawn(async move {
        while !peers.is_stopping() {
            peers.ticked.notified().await;
            // if this process was stopped for a while, first read what has arrived: otherwise all peers would count as silent
            yield_now().await;
            admission::maintain_links(&peers);
        }
    })
    .await;
}
