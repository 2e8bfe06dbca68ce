//! Handshakes over blocking streams. Tests and fuzz targets use them; the program uses the asynchronous functions, which run the same code.

use super::{IncomingHandshake, Keys, LinkKey, SecureSession};
use crate::links::refusal::Refused;
use crate::links::wire::Hello;
use std::io::{self, Read, Write};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Blocks in each call, so a future over it is ready when it was polled once.
struct Blocking<'a, S>(&'a mut S);

impl<S: Read> AsyncRead for Blocking<'_, S> {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let n = self.get_mut().0.read(buf.initialize_unfilled())?;
        buf.advance(n);
        Poll::Ready(Ok(()))
    }
}

impl<S: Write> AsyncWrite for Blocking<'_, S> {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Poll::Ready(self.get_mut().0.write(bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.get_mut().0.flush())
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(cx)
    }
}

fn wait<T>(f: impl Future<Output = T>) -> T {
    let mut f = pin!(f);
    loop {
        if let Poll::Ready(value) = f.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return value;
        }
    }
}

/// [`super::dial_async`] over a blocking stream.
pub fn dial(
    keys: &Keys,
    s: &mut (impl Read + Write),
    mine: &Hello,
    check: impl FnOnce(&Hello, &LinkKey) -> Result<(), Refused>,
) -> Result<SecureSession, Refused> {
    wait(super::dial_async(keys, &mut Blocking(s), mine, check))
}

/// [`super::hear_async`] over a blocking stream.
pub fn accept_handshake(keys: &Keys, s: &mut (impl Read + Write)) -> Result<IncomingHandshake, Refused> {
    wait(super::hear_async(keys, &mut Blocking(s), async {}))
}

impl IncomingHandshake {
    /// [`Self::answer_async`] over a blocking stream.
    pub fn answer(self, s: &mut (impl Read + Write), mine: &Hello) -> Result<SecureSession, Refused> {
        wait(self.answer_async(&mut Blocking(s), mine))
    }
}
