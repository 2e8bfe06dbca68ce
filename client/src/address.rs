//! Parses addresses to listen on: `192.0.2.1:8470`, `localhost:8470`, `*:8470`, or only the address or the port.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};

/// This text is not an address to listen on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidAddress {
    /// It has none of the accepted forms.
    #[error("expected ADDR:PORT with an IP address, for example 192.0.2.1:7000, localhost:7000 or [::1]:7000")]
    Malformed,
    /// Debian resolves a host's own name to 127.0.1.1, which is not what someone who types that name means.
    #[error("'{0}' resolves to no address that other hosts can reach; expected ADDR:PORT with an IP address, or localhost")]
    Unresolved(String),
}

/// `default` supplies the part that the text leaves out.
pub fn parse(text: &str, default: impl Into<SocketAddr>) -> Result<SocketAddr, InvalidAddress> {
    parse_with(text, default.into(), resolve)
}

/// Like [`parse`], for the options of a mount. A restart reads them while the VMs are paused, and one of those may be the DNS server.
pub fn parse_without_dns(text: &str, default: impl Into<SocketAddr>) -> Result<SocketAddr, InvalidAddress> {
    parse_with(text, default.into(), |_| Err(InvalidAddress::Malformed))
}

fn parse_with(text: &str, default: SocketAddr, resolve: fn(&str) -> Result<IpAddr, InvalidAddress>) -> Result<SocketAddr, InvalidAddress> {
    let text = text.trim().to_ascii_lowercase();
    let text = text.trim_start_matches("http://").trim_end_matches('/');
    if let Some(address) = text.parse().ok().or_else(|| Some(SocketAddr::new(literal(text)?, default.port()))) {
        return Ok(address);
    }
    let (host, port) = text.rsplit_once(':').unwrap_or(("", text));
    let port = port.trim().parse().map_err(|_| InvalidAddress::Malformed)?;
    let ip = if host.is_empty() { default.ip() } else { literal(host.trim()).map_or_else(|| resolve(host), Ok)? };
    Ok(SocketAddr::new(ip, port))
}

fn literal(host: &str) -> Option<IpAddr> {
    match host {
        "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
        "*" => Some(Ipv4Addr::UNSPECIFIED.into()),
        _ => host.trim_matches(['[', ']']).parse().ok(),
    }
}

fn resolve(name: &str) -> Result<IpAddr, InvalidAddress> {
    // The resolver would take the incomplete 10.0.1 for 10.0.0.1.
    if !name.contains(char::is_alphabetic) {
        return Err(InvalidAddress::Malformed);
    }
    let found = (name, 0).to_socket_addrs().into_iter().flatten().map(|address| address.ip());
    found.filter(|ip| !ip.is_loopback()).min_by_key(IpAddr::is_ipv6).ok_or_else(|| InvalidAddress::Unresolved(name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_part_is_taken_from_the_default() {
        let parsed = |text| parse(text, (Ipv4Addr::LOCALHOST, 80)).ok().map(|address| address.to_string());
        for text in ["LocalHost:80", "localhost", " 80", ":80", "127.0.0.1", "http://localhost:80/"] {
            assert_eq!(parsed(text).as_deref(), Some("127.0.0.1:80"), "{text}");
        }
        assert_eq!(parsed("*:7").as_deref(), Some("0.0.0.0:7"));
        assert_eq!(parsed("::1").as_deref(), Some("[::1]:80"));
        assert_eq!(["", "10.0.1:80", "localhost:99999"].map(parsed), [None, None, None]);
    }
}
