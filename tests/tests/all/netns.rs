//! Hosts in separate network namespaces. They communicate over veth interfaces, and find each other only through the LUN.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Result, Setup, io, luna_bin, net::Net, tool, wait_until};
use rustix::process::Signal;
use std::{
    fs,
    os::unix::fs::FileExt,
    time::{Duration, Instant},
};

/// A LUN that every namespace can reach (a Unix socket is a file), and hosts that are connected only by `net`.
fn hosts(name: &str, net: &Net) -> Result<Cluster> {
    hosts_at(name, net, "10.77.0.{}:7700")
}

fn hosts_at(name: &str, net: &Net, listen: &'static str) -> Result<Cluster> {
    let hosts = net.namespaces.len();
    Cluster::with(name, Setup { hosts, namespaces: net.namespaces.clone(), listen, ..Setup::default() })
}

/// Waits until all hosts are connected.
fn connected(c: &Cluster, hosts: usize) -> Result {
    wait_until("TCP between the hosts", Duration::from_secs(20), || {
        (0..hosts).all(|n| links(c, n).is_ok_and(|l| l.len() == hosts - 1 && l.iter().all(|l| l == "tcp")))
    })
}

/// How host `n` communicates with the others, according to its status.
fn links(c: &Cluster, n: usize) -> Result<Vec<String>> {
    let status = c.status(n)?;
    let members = status["members"].as_array().context("no members in the status")?;
    let own = &status["slot"];
    Ok(members.iter().filter(|m| m["slot"] != *own).map(|m| m["link"].as_str().unwrap_or("?").to_owned()).collect())
}

#[test]
fn over_veth() -> Result {
    let net = Net::new(2)?;
    let c = hosts("veth", &net)?;
    connected(&c, 2)?;
    for round in 0..50 {
        let (w, r) = (round % 2, (round + 1) % 2);
        fs::write(c.path(w, format!("f{round}")), round.to_string())?;
        ensure!(fs::read_to_string(c.path(r, format!("f{round}")))? == round.to_string(), "round {round}");
    }
    c.finish()
}

#[test]
fn tcp_cut_work_goes_on_through_the_lun() -> Result {
    let net = Net::new(3)?;
    let c = hosts("cut", &net)?;
    let work = |from: usize, rounds: usize| -> Result {
        for round in from..from + rounds {
            let (w, r) = (round % 3, (round + 1) % 3);
            let name = format!("f{round}");
            fs::write(c.path(w, &name), round.to_string()).with_context(|| format!("host {w} writes {name}"))?;
            ensure!(fs::read_to_string(c.path(r, &name)).with_context(|| format!("host {r} reads {name}"))? == round.to_string(), "{name}");
            let (a, b) = (io::direct(&c.path(w, "disk"))?, io::direct(&c.path(r, "disk"))?);
            a.write_all_at(io::Aligned::pattern(8192, round as u64).bytes(), (round as u64 % 5) * 8192)?;
            io::expect(&b, (round as u64 % 5) * 8192, 8192, round as u64, &name)?;
        }
        Ok(())
    };
    work(0, 10)?;
    net.cut(0)?;
    // Messages of host 0 now use the mailboxes on the LUN: slower, but never wrong.
    work(10, 6)?;
    wait_until("the status shows the mailboxes", Duration::from_secs(30), || links(&c, 0).is_ok_and(|l| l.iter().all(|l| l == "lun")))?;
    let status = c.status(1)?;
    let members = status["members"].as_array().map_or(0, Vec::len);
    ensure!(members == 3, "a host was evicted because of a network fault: {status}");
    net.heal(0)?;
    wait_until("TCP again", Duration::from_secs(40), || links(&c, 0).is_ok_and(|l| l.iter().all(|l| l == "tcp")))?;
    work(16, 10)?;
    c.finish()
}

/// A host that is only stopped writes no heartbeats either, but its kernel acknowledges what the others send. When a machine has lost power,
/// nothing does. The target can reject its writes, so the others need not wait for its lease.
#[test]
fn with_quick_evict_only_a_host_without_power_is_replaced_before_its_lease_ends() -> Result {
    let net = Net::new(3)?;
    let setup = Setup { namespaces: net.namespaces.clone(), listen: "10.77.0.{}:7700", options: "quick_evict", ..Setup::default() };
    let c = Cluster::with("power", setup)?;
    connected(&c, 3)?;
    fs::create_dir(c.path(2, "d"))?;
    fs::write(c.path(2, "d/f"), "promised")?;
    fs::File::open(c.path(2, "d/f"))?.sync_all()?;
    c.signal(1, Signal::STOP)?;
    std::thread::sleep(Duration::from_millis(4500));
    c.signal(1, Signal::CONT)?;
    ensure!(c.members_in(0, "member") == 3, "a host was evicted that was only stopped: {}", c.status(0)?);
    // the network first: otherwise the kernel tells the others that the process has ended
    net.cut(2)?;
    c.signal(2, Signal::KILL)?;
    let begun = Instant::now();
    fs::write(c.path(0, "d/g"), "x")?;
    println!("first write in the directory of a machine without power after {} ms", begun.elapsed().as_millis());
    ensure!(fs::read_to_string(c.path(1, "d/f"))? == "promised");
    let log = fs::read_to_string(c.dir.join("host-a.log"))?;
    ensure!(log.contains("no heartbeat, and its machine does not answer"), "the others waited for the lease: {log}");
    net.heal(2)?;
    c.remount(2)?;
    c.finish()
}

/// The hosts talk over the storage network, and one of them loses it for some seconds. It has power, and its other network works.
#[test]
fn a_host_without_its_storage_network_is_found_in_another_one() -> Result {
    let net = Net::new(2)?;
    net.add_second_network()?;
    let setup = Setup { hosts: 1, namespaces: net.namespaces.clone(), listen: "0.0.0.0:7700", options: "quick_evict", ..Setup::default() };
    let mut c = Cluster::with("detour", setup)?;
    let n = c.add_host()?;
    let cable = c.own_cable(n)?;
    c.mount(n)?;
    connected(&c, 2)?;
    fs::write(c.path(n, "f"), "before")?;
    net.cut(n)?;
    cable.cut();
    std::thread::sleep(Duration::from_secs(5));
    ensure!(c.members_in(0, "member") == 2, "the host was evicted: {}", c.status(0)?);
    cable.heal();
    fs::write(c.path(n, "f"), "after")?;
    ensure!(fs::read_to_string(c.path(0, "f"))? == "after");
    connected(&c, 2)?;
    c.finish()
}

#[test]
fn no_network_at_all() -> Result {
    let net = Net::new(2)?;
    net.cut(0)?;
    let c = hosts("nonet", &net)?;
    for round in 0..4 {
        let (w, r) = (round % 2, (round + 1) % 2);
        fs::write(c.path(w, format!("f{round}")), round.to_string())?;
        ensure!(fs::read_to_string(c.path(r, format!("f{round}")))? == round.to_string(), "round {round}");
    }
    c.finish()
}

/// Each release replaces the daemon of host 0, while hosts of the other one read its mailbox.
#[test]
fn a_new_daemon_is_heard_after_a_long_time_without_a_network() -> Result {
    let Some(previous) = crate::upgrade::previous_release() else { return Ok(()) };
    let current = luna_bin();
    for (writer, reader) in [(&previous, &current), (&current, &previous)] {
        // A reader without a third host would forget all positions whenever its only peer is replaced.
        let net = Net::new(3)?;
        (0..3).try_for_each(|host| net.cut(host))?;
        let time_limit = Duration::from_secs(330);
        let setup = Setup { namespaces: net.namespaces.clone(), listen: "10.77.0.{}:7700", time_limit, ..Setup::default() };
        let mut cluster = Cluster::without_volume("mail", setup)?;
        crate::upgrade::create_volume_with(&previous, &mut cluster, 3)?;
        for (host, program) in [writer, reader, reader].into_iter().enumerate() {
            cluster.mount_by(host, program)?;
        }
        // An idle daemon needs well over a minute to write as many mailbox blocks as this does.
        (0..700).try_for_each(|round| fs::write(cluster.path(round % 2, "file"), round.to_string()))?;
        std::thread::scope(|scope| {
            let restart = scope.spawn(|| crate::restart::kit::restart_with(&cluster, writer));
            wait_until("the new daemon is heard", Duration::from_mins(1), || restart.is_finished())?;
            restart.join().expect("no panic")?.ok("restart")
        })?;
        fs::write(cluster.path(1, "file"), "after")?;
        ensure!(fs::read_to_string(cluster.path(0, "file"))? == "after");
        cluster.finish()?;
    }
    Ok(())
}

/// One side of a switch has jumbo frames. Short messages pass, so the hosts stay connected; the long ones must pass as well.
#[test]
fn large_packets_are_lost_on_the_way() -> Result {
    let net = Net::new(2)?;
    net.lose_large_packets()?;
    let c = hosts("mtu", &net)?;
    connected(&c, 2)?;
    // a new member changes the masters of all locks, so the hosts send each other long lists of them
    let name = |n: usize| format!("{}-{n}", "long".repeat(40));
    (0..300).try_for_each(|n| fs::write(c.path(0, name(n)), "x"))?;
    ensure!((0..300).all(|n| fs::read(c.path(1, name(n))).is_ok_and(|text| text == b"x")), "a file is missing on the other host");
    c.umount(1)?;
    c.mount(1)?;
    (0..300).try_for_each(|n| fs::write(c.path(1, name(n)), "y"))?;
    ensure!((0..300).all(|n| fs::read(c.path(0, name(n))).is_ok_and(|text| text == b"y")), "old content on the other host");
    ensure!(links(&c, 0)? == ["tcp"], "the connection was lost");
    c.finish()
}

/// libvirt gives each host the address 192.168.122.1, and with a fixed port every host would find itself there.
#[test]
fn hosts_share_the_address_of_a_bridge() -> Result {
    let net = Net::new(2)?;
    (0..2).try_for_each(|n| net.add_bridge(n, "10.0.3.1/24"))?;
    let c = hosts_at("bridge", &net, "0.0.0.0:7700")?;
    connected(&c, 2)?;
    c.finish()
}

/// The connections of a host that hangs are reset, and its floating address now belongs to a machine without a daemon.
#[test]
fn one_address_that_refuses_evicts_no_host_but_a_crash_does() -> Result {
    let mut net = Net::new(3)?;
    let ip = |namespace: &str, line: &str| tool("ip", &[&["-n", namespace][..], &line.split(' ').collect::<Vec<_>>()].concat());
    let spare = net.namespaces.pop().context("no namespace")?;
    (0..2).try_for_each(|n| net.add_bridge(n, "10.0.3.1/24"))?;
    ip(&net.namespaces[1], "addr add 10.77.0.50/32 dev eth0")?;
    let mut c = hosts_at("floating", &net, "0.0.0.0:7700")?;
    net.namespaces.push(spare);
    connected(&c, 2)?;
    ip(&net.namespaces[1], "addr del 10.77.0.50/32 dev eth0")?;
    ip(&net.namespaces[2], "addr add 10.77.0.50/32 dev eth0")?;
    ip(&net.namespaces[0], "neigh flush all")?;
    connected(&c, 2)?;
    std::thread::sleep(Duration::from_secs(5));
    c.signal(1, Signal::STOP)?;
    tool("ip", &["netns", "exec", &net.namespaces[1], "ss", "-K", "-t", "state", "established"])?;
    std::thread::sleep(Duration::from_secs(6));
    c.signal(1, Signal::CONT)?;
    let events = || Result::Ok(c.luna(&["events", &c.hosts[0].dir.to_string_lossy()])?.out);
    ensure!(!events()?.contains("evicted"), "{}", events()?);

    // The address of the bridge leads to host 0 itself, which accepts the connection.
    connected(&c, 2)?;
    c.kill(1)?;
    wait_until("the host is recovered", Duration::from_mins(1), || c.members(0) == Some(1))?;
    let events = c.luna(&["events", &c.hosts[0].dir.to_string_lossy()])?.out;
    ensure!(events.contains("connection refused"), "{events}");
    c.finish()
}

#[test]
fn hosts_have_only_ipv6() -> Result {
    let net = Net::new(2)?;
    net.only_ipv6()?;
    let c = hosts_at("ipv6", &net, "")?;
    connected(&c, 2)?;
    c.finish()
}

#[test]
fn hosts_announce_their_new_addresses() -> Result {
    let net = Net::new(3)?;
    let cluster = hosts_at("renumber", &net, "")?;
    connected(&cluster, 3)?;
    net.only_ipv6()?;
    wait_for_addresses(&cluster, 3, "fd77:")?;
    connected(&cluster, 3)?;
    cluster.finish()
}

#[test]
fn hosts_announce_new_addresses_while_all_are_connected() -> Result {
    let net = Net::new(2)?;
    let cluster = hosts_at("new-net", &net, "")?;
    connected(&cluster, 2)?;
    net.add_second_network()?;
    wait_for_addresses(&cluster, 2, "10.78.0.")?;
    cluster.finish()
}

/// Waits until each host knows an address with this prefix of every other host.
fn wait_for_addresses(cluster: &Cluster, hosts: usize, prefix: &str) -> Result {
    let knows_addresses = |host| {
        let status = cluster.status(host).unwrap_or_default();
        let is_new = |member: &&serde_json::Value| member["slot"] != status["slot"] && member["addr"].to_string().contains(prefix);
        status["members"].as_array().is_some_and(|members| members.iter().filter(is_new).count() == hosts - 1)
    };
    wait_until("the new addresses are known", Duration::from_mins(1), || (0..hosts).all(knows_addresses))?;
    Ok(())
}
