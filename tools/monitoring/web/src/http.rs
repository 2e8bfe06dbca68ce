//! A small read-only HTTP/1.1 server, on hyper and tokio. The dashboard and the metrics use it.
//!
//! Invariant: clients cannot make this process grow or stall. Connections are limited in number and lifetime, and pages are rendered one
//! at a time, because rendering the metrics sends commands to the daemon of a mount.

use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, Semaphore};

/// Further clients wait in the backlog of the listening socket.
const MAX_CONNECTIONS: usize = 256;
/// Maximum size of a request line with its headers.
const MAX_HEAD_BYTES: usize = 64 << 10;
/// Time that a client has to send its request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a request waits for earlier ones. Without this limit, abandoned requests would pile up while the daemon is slow.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a connection is closed, even if the client has not read the whole reply.
const CONNECTION_TIMEOUT: Duration = Duration::from_mins(2);
/// Pause after `accept` has failed, for example for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A reply with a body of this type.
pub fn reply(status: StatusCode, content_type: &'static str, body: String) -> Response<String> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Answers each request with `render`, which may block. The body of a request is never read. Returns only if the server cannot start.
pub fn serve(listener: std::net::TcpListener, render: impl FnMut(&Parts) -> Response<String> + Send + 'static) -> io::Result<!> {
    listener.set_nonblocking(true)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let render = Arc::new(Mutex::new(render));
    let connections = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    runtime.block_on(async {
        let listener = TcpListener::from_std(listener)?;
        loop {
            let permit = Arc::clone(&connections).acquire_owned().await.map_err(io::Error::other)?;
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            let connection = tokio::time::timeout(CONNECTION_TIMEOUT, answer(stream, Arc::clone(&render)));
            tokio::spawn(async move {
                // A client that disconnects, stalls or sends garbage only affects its own connection.
                let _ = connection.await;
                drop(permit);
            });
        }
    })
}

/// Answers one request, and closes the connection.
async fn answer(stream: TcpStream, render: Arc<Mutex<impl FnMut(&Parts) -> Response<String> + Send + 'static>>) -> hyper::Result<()> {
    let service = service_fn(|request: Request<_>| {
        let render = Arc::clone(&render);
        let (head, _) = request.into_parts();
        async move {
            match tokio::time::timeout(QUEUE_TIMEOUT, render.lock_owned()).await {
                Ok(mut render) => tokio::task::spawn_blocking(move || render(&head)).await,
                Err(_) => {
                    Ok(reply(StatusCode::SERVICE_UNAVAILABLE, "text/plain", "earlier requests are still waiting; try again later\n".into()))
                }
            }
        }
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(MAX_HEAD_BYTES);
    // Clients such as `nc` shut down their side of the connection as soon as the request is sent.
    builder.keep_alive(false).half_close(true);
    builder.serve_connection(TokioIo::new(stream), service).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};

    fn echo_server() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("its address");
        let echo = |request: &Parts| reply(StatusCode::OK, "text/plain", request.uri.path().to_owned());
        std::thread::spawn(move || serve(listener, echo));
        address
    }

    fn connect(address: SocketAddr) -> TcpStream {
        let stream = TcpStream::connect(address).expect("a connection");
        stream.set_read_timeout(Some(Duration::from_mins(1))).expect("a timeout");
        stream
    }

    fn exchange(address: SocketAddr, request: &str) -> String {
        let mut stream = connect(address);
        stream.write_all(request.as_bytes()).expect("the request is sent");
        stream.shutdown(Shutdown::Write).expect("half closed");
        io::read_to_string(stream).expect("a reply")
    }

    #[test]
    fn requests_are_answered_and_garbage_is_refused() {
        let address = echo_server();
        assert!(exchange(address, "\0\0\0\r\n\r\n").starts_with("HTTP/1.1 400"));
        for request in ["GET /metrics HTTP/1.0\r\n\r\n", "GET /metrics?a=b HTTP/1.1\r\nHost: h\r\n\r\n"] {
            let reply = exchange(address, request);
            assert!(reply.contains(" 200 OK\r\n") && reply.ends_with("\r\n\r\n/metrics"), "{reply}");
        }
        let reply = exchange(address, "HEAD /metrics HTTP/1.1\r\nHost: h\r\n\r\n");
        assert!(reply.contains("content-length: 8\r\n") && reply.ends_with("\r\n\r\n"), "{reply}");
    }

    #[test]
    fn requests_do_not_pile_up_behind_a_page_that_hangs() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("its address");
        let (rendering, has_begun) = std::sync::mpsc::channel();
        let hang = move |_: &Parts| loop {
            rendering.send(()).expect("the test waits");
            std::thread::park();
        };
        std::thread::spawn(move || serve(listener, hang));
        let mut first = connect(address);
        first.write_all(b"GET / HTTP/1.0\r\n\r\n").expect("the request is sent");
        has_begun.recv().expect("the first page is being rendered");
        assert!(exchange(address, "GET / HTTP/1.0\r\n\r\n").contains(" 503 "));
    }

    #[test]
    fn silent_clients_are_disconnected_and_make_room_for_others() {
        let address = echo_server();
        let mut silent: Vec<TcpStream> = (0..MAX_CONNECTIONS).map(|_| connect(address)).collect();
        assert!(exchange(address, "GET /late HTTP/1.0\r\n\r\n").ends_with("/late"));
        silent[0].read_to_end(&mut Vec::new()).expect("the server closes the connection");
    }
}
