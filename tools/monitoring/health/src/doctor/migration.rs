//! Checks that libvirt can reach the other members for a live migration.
//!
//! Invariant: a name or a host that does not respond delays the result only by [`TIMEOUT`].

use super::scene::{Finding, Scene, State, finding};
use luna_client::{limited, paste};
use luna_control::state::MemberState;
use luna_setup::MIGRATION_PORTS;
use luna_sys::threads::finish_all_within;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Where libvirt listens for TLS and for plain TCP, if it is set up to do without ssh.
const LIBVIRT_PORTS: [u16; 2] = [16514, 16509];
const WHY: &str = "no VM can migrate from this host to that one";

fn connect(address: SocketAddr, port: u16) -> io::Result<TcpStream> {
    TcpStream::connect_timeout(&SocketAddr::new(address.ip(), port), CONNECT_TIMEOUT)
}

fn can_log_in(name: &str) -> bool {
    let mut ssh = Command::new("ssh");
    ssh.args(["-o", "BatchMode=yes", "-o", "UpdateHostKeys=no", "-o", "ConnectTimeout=15", "--", name, "echo", "luna"]);
    limited::output(&mut ssh, TIMEOUT).is_some_and(|output| output.ends_with(b"luna\n"))
}

fn obstacle(name: &str) -> Option<Finding> {
    let warning = |found: String, advice: String| Some(finding(State::Warn, name, found, WHY, advice));
    let addresses = Vec::from_iter((name, 0).to_socket_addrs().into_iter().flatten());
    if addresses.is_empty() {
        return warning("this host cannot resolve that name".into(), "add it to DNS or /etc/hosts".into());
    }
    // libvirt takes the lowest free port, and a stray connection would break a migration that waits there.
    let (first, last) = MIGRATION_PORTS.into_inner();
    let is_open = |address: &&SocketAddr| connect(**address, last).err().is_none_or(|error| error.kind() == ErrorKind::ConnectionRefused);
    let Some(address) = addresses.iter().find(is_open) else {
        let advice =
            format!("run 'luna setup LUN DIR' again on {name}, which admits this host to the TCP ports {first}-{last} in its firewall");
        return warning("this host cannot reach its migration ports".into(), advice);
    };
    if can_log_in(name) || LIBVIRT_PORTS.iter().any(|port| connect(*address, *port).is_ok()) {
        return None;
    }
    warning("root cannot log in there with ssh and a key".into(), format!("ssh-copy-id {}", paste::word(name)))
}

pub(super) fn check(scene: &Scene) -> Vec<Finding> {
    if !scene.host().has_libvirt() {
        return Vec::new();
    }
    let status = scene.status();
    // Names that were chosen with `name=` say nothing about the network.
    let host_name = scene.read("proc/sys/kernel/hostname");
    if !status.members.iter().any(|member| Some(member.slot) == status.slot && member.name == host_name) {
        return Vec::new();
    }
    let others = status.members.iter().filter(|member| Some(member.slot) != status.slot && member.state == MemberState::Member);
    let names = Vec::from_iter(others.filter(|member| !member.silent).map(|member| member.name.clone()));
    let results = finish_all_within("luna-doctor", TIMEOUT, names.iter().cloned().map(|name| move || obstacle(&name)));
    let late =
        |name: &str| finding(State::Warn, name, "it does not respond to ssh in time", WHY, format!("try: ssh {}", paste::word(name)));
    names.iter().zip(results).filter_map(|(name, result)| result.unwrap_or_else(|| Some(late(name)))).collect()
}
