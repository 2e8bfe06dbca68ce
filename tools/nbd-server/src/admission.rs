//! Decides who may connect over TCP. NBD has no authentication, and a client can read, write and fence.
//!
//! Invariants:
//! - A client on another host is admitted by its address, and a client on this host by its user, whichever address it comes from.
//! - A client is checked before the server reads a byte from it.
//! - A refused client sees only a closed connection. A mount retries that, as in an outage, whereas an NBD error would end it.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::os::fd::AsFd;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// The kernel's table can omit a socket if it changes while it is read.
const MAX_LOOKUPS: usize = 4;
/// `TCP_ESTABLISHED`. The table shows root as the owner of a socket that its process has closed.
const ESTABLISHED: &str = "01";

/// A range of addresses, such as `192.0.2.0/24`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    address: IpAddr,
    prefix_bits: u32,
}

impl Network {
    /// The networks that an address, an `ADDRESS/BITS` or a host name stands for.
    pub fn resolve(text: &str) -> Result<Vec<Self>, String> {
        let expected = "expected an IP address, a network such as 192.0.2.0/24, or a host name";
        if let Some((address, bits)) = text.split_once('/') {
            let host = Self::of_host(address.parse().map_err(|_| expected)?);
            let prefix_bits = bits.parse().ok().filter(|bits| *bits <= host.prefix_bits).ok_or(expected)?;
            return Ok(vec![Self { prefix_bits, ..host }]);
        }
        // The resolver would read 10.0.1 as 10.0.0.1.
        if text.parse::<IpAddr>().is_err() && text.chars().all(|letter| letter.is_ascii_digit() || letter == '.') {
            return Err(expected.into());
        }
        let addresses = (text, 0).to_socket_addrs().map_err(|error| format!("{expected}; {error}"))?;
        Ok(addresses.map(|address| Self::of_host(address.ip())).collect())
    }

    fn of_host(address: IpAddr) -> Self {
        let address = address.to_canonical();
        Self { address, prefix_bits: if address.is_ipv4() { 32 } else { 128 } }
    }

    fn contains(self, address: IpAddr) -> bool {
        let common_bits = match (self.address, address) {
            (IpAddr::V4(own), IpAddr::V4(other)) => (own.to_bits() ^ other.to_bits()).leading_zeros(),
            (IpAddr::V6(own), IpAddr::V6(other)) => (own.to_bits() ^ other.to_bits()).leading_zeros(),
            _ => return false,
        };
        common_bits >= self.prefix_bits
    }
}

/// The clients that the administrator has named. Root and the server's own user need not be named, because they can open the file.
#[derive(Clone, Debug, Default)]
pub struct Admission {
    /// The addresses of other hosts.
    pub networks: Vec<Network>,
    /// The IDs of users of this host.
    pub users: Vec<u32>,
}

/// The two ends of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ends {
    pub(crate) client: SocketAddr,
    pub(crate) server: SocketAddr,
}

impl Admission {
    /// The error says why the client is refused.
    pub(crate) fn check(&self, connection: &impl AsFd, ends: Ends) -> Result<(), String> {
        let address = ends.client.ip().to_canonical();
        let unknown = |error: io::Error| format!("cannot tell who the client is: {error}");
        if !address.is_loopback() && !luna_sys::interfaces::addresses().map_err(unknown)?.contains(&address) {
            let is_named = self.networks.iter().any(|network| network.contains(address));
            return if is_named { Ok(()) } else { Err(format!("to serve this host, add --allow {address}")) };
        }
        for _ in 0..MAX_LOOKUPS {
            // A search that finds nothing reads the entries of all sockets of this host.
            if has_hung_up(connection).map_err(unknown)? {
                break;
            }
            match user_of(ends).map_err(unknown)? {
                Some(user) if user == 0 || user == rustix::process::geteuid().as_raw() || self.users.contains(&user) => return Ok(()),
                Some(user) => return Err(format!("to serve this user, add --allow-user {user}")),
                None => {}
            }
        }
        Err("the client has closed its socket, so its user is unknown".into())
    }
}

fn has_hung_up(connection: &impl AsFd) -> io::Result<bool> {
    let ready = rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(connection, PollFlags::RDHUP)], Some(&Timespec::default())))?;
    Ok(ready > 0)
}

/// The owner of the client's socket, if that is open on this host.
fn user_of(ends: Ends) -> io::Result<Option<u32>> {
    // An IPv6 socket can connect to an IPv4 address.
    for table in ["/proc/self/net/tcp", "/proc/self/net/tcp6"] {
        let file = match File::open(table) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && table.ends_with('6') => continue,
            file => file?,
        };
        for line in BufReader::new(file).lines() {
            if let Some(user) = owner_in(&line?, ends) {
                return Ok(Some(user));
            }
        }
    }
    Ok(None)
}

fn owner_in(line: &str, ends: Ends) -> Option<u32> {
    let fields = Vec::from_iter(line.split_ascii_whitespace());
    let [_, local, remote, ESTABLISHED, _, _, _, user, _, inode, ..] = fields[..] else { return None };
    let is_end = |text: &str, end: SocketAddr| parse_end(text) == Some(SocketAddr::new(end.ip().to_canonical(), end.port()));
    if is_end(local, ends.client) && is_end(remote, ends.server) && inode != "0" { user.parse().ok() } else { None }
}

/// The kernel prints an address as 32-bit words in the byte order of the host.
fn parse_end(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for at in (0..words.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(words.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    }
    let address = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()?;
    Some(SocketAddr::new(address.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn a_network_contains_only_its_addresses() {
        for (network, address, is_inside) in [
            ("192.0.2.7", "192.0.2.7", true),
            ("192.0.2.7", "192.0.2.6", false),
            ("192.0.2.9/24", "192.0.2.255", true),
            ("192.0.2.0/24", "192.0.3.0", false),
            ("0.0.0.0/0", "203.0.113.1", true),
            ("0.0.0.0/0", "2001:db8::1", false),
            ("2001:db8::/64", "2001:db8::1", true),
            ("2001:db8::1", "2001:db8::2", false),
        ] {
            assert_eq!(Network::resolve(network).unwrap()[0].contains(address.parse().unwrap()), is_inside, "{address} in {network}");
        }
        for wrong in ["", "10.0.1", "192.0.2.0/33", "192.0.2.0/", "host/24"] {
            assert!(Network::resolve(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_closed_socket_does_not_count_as_one_of_root() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let ends = Ends { client: client.local_addr().unwrap(), server: client.peer_addr().unwrap() };
        let (connection, _) = listener.accept().unwrap();
        assert_eq!(Admission::default().check(&connection, ends), Ok(()));
        drop(client);
        assert_eq!(user_of(ends).unwrap(), None);
        assert!(Admission::default().check(&connection, ends).is_err());
    }
}
