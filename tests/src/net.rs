//! Network namespaces for hosts, connected by a bridge in another namespace. They are removed when dropped.

use crate::{Result, proc::tool};

/// Namespaces with one veth interface each, in `10.77.0.0/24`. Host `n` (from 0) has the address `10.77.0.(n+1)`.
#[derive(Debug)]
pub struct Net {
    hub: String,
    /// Names of the namespaces, by host.
    pub namespaces: Vec<String>,
}

impl Net {
    /// Creates `hosts` namespaces and the bridge.
    pub fn new(hosts: usize) -> Result<Self> {
        // Tests in different PID namespaces may have the same process ID.
        let id = format!("lt{}-{}", std::process::id(), fastrand::u32(..));
        let hub = format!("{id}-hub");
        let namespaces = (0..hosts).map(|n| format!("{id}-{n}")).collect();
        let net = Self { hub, namespaces };
        ip(&["netns", "add", &net.hub])?;
        ip(&["-n", &net.hub, "link", "add", "br0", "type", "bridge"])?;
        ip(&["-n", &net.hub, "link", "set", "br0", "up"])?;
        for (n, ns) in net.namespaces.iter().enumerate() {
            let port = format!("p{n}");
            ip(&["netns", "add", ns])?;
            ip(&["-n", ns, "link", "add", "eth0", "type", "veth", "peer", "name", &port, "netns", &net.hub])?;
            ip(&["-n", ns, "addr", "add", &format!("10.77.0.{}/24", n + 1), "dev", "eth0"])?;
            ip(&["-n", ns, "link", "set", "eth0", "up"])?;
            ip(&["-n", ns, "link", "set", "lo", "up"])?;
            ip(&["-n", &net.hub, "link", "set", &port, "master", "br0", "up"])?;
        }
        Ok(net)
    }

    /// Disconnects host `n` at the bridge. Its interface stays up, but packets are lost.
    pub fn cut(&self, n: usize) -> Result {
        ip(&["-n", &self.hub, "link", "set", &format!("p{n}"), "nomaster"])
    }

    /// Gives host `n` another address, on a bridge of its own. Many hosts have the same one there, from libvirt or Docker.
    pub fn add_bridge(&self, n: usize, address: &str) -> Result {
        let ns = self.namespaces[n].as_str();
        // a bridge has a carrier only if something is connected to it
        ip(&["-n", ns, "link", "add", "virbr0", "type", "bridge"])?;
        ip(&["-n", ns, "link", "add", "guest", "master", "virbr0", "type", "veth", "peer", "name", "inside"])?;
        ip(&["-n", ns, "addr", "add", address, "dev", "virbr0"])?;
        ["guest", "inside", "virbr0"].into_iter().try_for_each(|device| ip(&["-n", ns, "link", "set", device, "up"]))
    }

    /// Connects hosts 0 and 1 by a second network, `10.78.0.0/24`, which [`Self::cut`] does not interrupt.
    pub fn add_second_network(&self) -> Result {
        ip(&["-n", &self.namespaces[0], "link", "add", "eth1", "type", "veth", "peer", "name", "eth1", "netns", &self.namespaces[1]])?;
        for (n, ns) in self.namespaces[..2].iter().enumerate() {
            ip(&["-n", ns, "addr", "add", &format!("10.78.0.{}/24", n + 1), "dev", "eth1"])?;
            ip(&["-n", ns, "link", "set", "eth1", "up"])?;
        }
        Ok(())
    }

    /// Replaces the addresses by `fd77::(n+1)`.
    pub fn only_ipv6(&self) -> Result {
        for (n, ns) in self.namespaces.iter().enumerate() {
            ip(&["-n", ns, "-4", "addr", "flush", "dev", "eth0"])?;
            // usable at once, without the check for duplicates
            ip(&["-n", ns, "addr", "add", &format!("fd77::{}/64", n + 1), "dev", "eth0", "nodad"])?;
        }
        Ok(())
    }

    /// The hosts send packets of up to 9000 bytes, but the bridge between them passes only 1500.
    pub fn lose_large_packets(&self) -> Result {
        for (n, ns) in self.namespaces.iter().enumerate() {
            ip(&["-n", ns, "link", "set", "eth0", "mtu", "9000"])?;
            ip(&["-n", &self.hub, "link", "set", &format!("p{n}"), "mtu", "1500"])?;
            // otherwise the kernel passes several packets as one between virtual interfaces, and splits them on the way
            ip(&["-n", ns, "link", "set", "eth0", "gso_max_segs", "1"])?;
        }
        Ok(())
    }

    /// [`Self::cut`] as a shell command.
    pub fn cut_command(&self, n: usize) -> String {
        format!("ip -n {} link set p{n} nomaster", self.hub)
    }

    /// [`Self::heal`] as a shell command.
    pub fn heal_command(&self, n: usize) -> String {
        format!("ip -n {} link set p{n} master br0", self.hub)
    }

    /// Connects host `n` again.
    pub fn heal(&self, n: usize) -> Result {
        ip(&["-n", &self.hub, "link", "set", &format!("p{n}"), "master", "br0"])
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        for ns in self.namespaces.iter().chain([&self.hub]) {
            let _ = ip(&["netns", "del", ns]);
        }
    }
}

fn ip(args: &[&str]) -> Result {
    tool("ip", args).map(drop)
}
