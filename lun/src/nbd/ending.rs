//! Ends connections in order: tells the server, and closes the idle ones of all clients of this process when it is shutting down.

use std::io::{self, IoSlice};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::wire;
use crate::stream::Stream;

/// Tells the server that this client ends a connection without requests in flight. Some servers log an error if it does not.
pub(super) fn disconnect(stream: &Stream) {
    let request = wire::Request { flags: 0, command: wire::cmd::DISC, handle: 0, offset: 0, len: 0 }.encode();
    let _ = stream.send(&[IoSlice::new(&request)], false);
}

/// Connections to a server.
pub(super) trait Client: Send + Sync {
    /// The server is shutting down: closes those without requests in flight.
    fn server_ends(&self);
    /// The same again, unless the client has made a connection since.
    fn close_old(&self);
}

/// All clients of this process, by the address of the server.
static CLIENTS: Mutex<Vec<(String, Weak<dyn Client>)>> = Mutex::new(Vec::new());

pub(super) fn add_client(server: &str, client: Weak<dyn Client>) {
    let mut all = CLIENTS.lock();
    all.retain(|(_, client)| client.strong_count() > 0);
    all.push((server.to_owned(), client));
}

/// A connection to this server broke with `error`. If the server is shutting down, it may wait until its clients have closed all connections, as
/// nbdkit does, and it answers only to requests. So no other part would close the idle ones.
pub(super) fn let_server_end(server: &str, error: &io::Error) {
    if error.kind() == io::ErrorKind::ConnectionAborted {
        clients_of(server).iter().for_each(|client| client.server_ends());
    }
}

pub(super) fn clients_of(server: &str) -> Vec<Arc<dyn Client>> {
    CLIENTS.lock().iter().filter(|(at, _)| at == server).filter_map(|(_, client)| client.upgrade()).collect()
}

/// The server has answered that it is shutting down. It counts as away, as after a broken connection.
pub(super) fn shutting_down() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the server is shutting down")
}
