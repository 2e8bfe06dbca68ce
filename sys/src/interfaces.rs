//! The network interfaces of this host.

use std::io;
use std::net::IpAddr;

/// The IP addresses of all interfaces in the caller's network namespace.
///
/// # Errors
/// The kernel does not list them.
pub fn addresses() -> io::Result<Vec<IpAddr>> {
    let ip_of = |address: nix::sys::socket::SockaddrStorage| {
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::from(address.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|address| address.ip().into()))
    };
    Ok(nix::ifaddrs::getifaddrs()?.filter_map(|interface| ip_of(interface.address?)).collect())
}
