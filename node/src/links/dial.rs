//! Opens TCP connections to other hosts, and limits the time of reads and writes during a handshake.
//!
//! Invariant: every socket gets its options (`conn::tune`) before the first byte.

use crate::links::conn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep, sleep_until, timeout};

/// Time limit for a TCP connection to one address.
const DIAL: Duration = Duration::from_secs(2);
/// If an address has not answered after this time, the next one is tried beside it.
const HEAD_START: Duration = Duration::from_millis(50);

/// Connections to the addresses of one host, begun in their order. An address in a failed network does not delay the others.
pub(crate) struct Attempts<'a> {
    addresses: std::slice::Iter<'a, String>,
    running: JoinSet<(String, io::Result<TcpStream>)>,
}

impl<'a> Attempts<'a> {
    pub(crate) fn new(addresses: &'a [String]) -> Self {
        Self { addresses: addresses.iter(), running: JoinSet::new() }
    }

    /// The address that answers or fails next; `None` when all have.
    pub(crate) async fn next(&mut self) -> Option<(String, io::Result<TcpStream>)> {
        for address in self.addresses.by_ref().cloned() {
            self.running.spawn(async move {
                let stream = connect(&address).await;
                (address, stream)
            });
            if let Ok(ended) = timeout(HEAD_START, self.running.join_next()).await {
                return ended?.ok();
            }
        }
        self.running.join_next().await?.ok()
    }
}

/// A socket with one deadline for all reads and writes. With a time limit for each read, a client that sends one byte at a time could keep
/// its handshake forever.
pub(crate) struct DeadlineStream<'a> {
    stream: &'a mut TcpStream,
    deadline: Pin<Box<Sleep>>,
}

impl<'a> DeadlineStream<'a> {
    /// Reads and writes on `stream` until `until`.
    pub(crate) fn new(stream: &'a mut TcpStream, until: Instant) -> Self {
        Self { stream, deadline: Box::pin(sleep_until(until)) }
    }

    fn check_deadline(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.deadline.as_mut().poll(cx).is_ready() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) }
    }
}

impl AsyncRead for DeadlineStream<'_> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check_deadline(cx)?;
        Pin::new(&mut *self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for DeadlineStream<'_> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check_deadline(cx)?;
        Pin::new(&mut *self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_shutdown(cx)
    }
}

/// Connects to an IP address with a port. Heartbeats contain no names, so nothing must be resolved.
async fn connect(addr: &str) -> io::Result<TcpStream> {
    let addr: SocketAddr = addr.parse().map_err(|e| io::Error::new(io::ErrorKind::InvalidInput, e))?;
    let socket = if addr.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    conn::limit_segments(&socket)?;
    let stream = timeout(DIAL, socket.connect(addr)).await??;
    conn::tune(&stream)?;
    Ok(stream)
}
