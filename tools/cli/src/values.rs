//! The ranges, defaults and checks that several commands add to the parsers of [`luna_client`].

use anyhow::{Context, Result, ensure};
use luna_client::address::{self, InvalidAddress};
use luna_client::duration;
use luna_replication::send::Target;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

/// Parses a number of days from 1 to `max`.
pub fn days<T: TryFrom<u64>>(text: &str, max: u32) -> Result<T> {
    let days = duration::parse_days(text).filter(|days| (1..=u64::from(max)).contains(days));
    days.and_then(|days| days.try_into().ok()).with_context(|| format!("expected 1 to {max} whole days, such as 30, 30d or 4w"))
}

/// Parses a time that is normally minutes or days long. It needs a unit, because people type a bare number for any of them.
pub fn long_time(text: &str) -> Result<Duration> {
    let time = duration::parse(text)?;
    let number = text.trim();
    ensure!(!duration::is_bare(text) || time.is_zero(), "{number} has no unit; write {number}s, {number}min, {number}h or {number}d");
    Ok(time)
}

/// Parses the address for connections from other hosts.
pub fn cluster_address(text: &str) -> Result<SocketAddr, InvalidAddress> {
    address::parse_without_dns(text, (Ipv4Addr::UNSPECIFIED, 0))
}

/// Parses the address on which a mount serves its metrics.
pub fn metrics_address(text: &str) -> Result<SocketAddr, InvalidAddress> {
    address::parse_without_dns(text, (Ipv4Addr::LOCALHOST, 9810))
}

/// Parses the address of a server without authentication, which a port alone must not expose to the network.
pub fn server_address(text: &str, default_port: u16) -> Result<SocketAddr, InvalidAddress> {
    address::parse(text, (Ipv4Addr::LOCALHOST, default_port))
}

/// Expands `HOST,HOST:DIR` and `HOST:DIR,HOST:DIR` into single targets, and spells a port as ssh needs it.
pub fn replication_targets(text: &str) -> Vec<String> {
    let is_remote = |text: &str| Target::parse(text.trim()).is_ok_and(|target| target.host.is_some());
    let targets = match text.split_once(":/") {
        _ if text.contains(',') && text.split(',').all(is_remote) => text.split(',').map(|target| target.trim().to_owned()).collect(),
        Some((hosts, rest)) if !text.starts_with('/') => hosts.split(',').map(|host| format!("{}:/{rest}", host.trim())).collect(),
        _ => vec![text.to_owned()],
    };
    let as_url = |text: &str| Some(Target::parse(text).ok()?.to_string()).filter(|spelled| spelled.starts_with("ssh://"));
    targets.into_iter().map(|target| as_url(&target).unwrap_or(target)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_hosts_is_expanded_but_a_directory_keeps_its_commas() {
        assert_eq!(replication_targets("a, b:22:/x,y"), ["a:/x,y", "ssh://b:22:/x,y"]);
        assert_eq!(replication_targets("a:/x,b:/y"), ["a:/x", "b:/y"]);
        assert_eq!(replication_targets("/a,b:/y"), ["/a,b:/y"]);
    }
}
