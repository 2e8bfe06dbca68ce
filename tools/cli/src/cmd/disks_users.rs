//! Prints who has an image open or locked, for `luna disks IMAGE`.

use crate::output::table::{self, fitted, right};
use luna_client::escape::escaped;
use luna_control::disks::{HostUse, Openers};

pub(super) fn print(openers: &Openers) {
    println!();
    if !openers.hosts.is_empty() {
        let columns = [fitted("HOST"), right("PID", 7), fitted("ACCESS"), fitted("LOCKED"), fitted("PROCESS")];
        table::print(columns, openers.hosts.iter().flat_map(|host| rows(host, !openers.unknown_hosts.contains(&host.host))));
    } else if openers.unknown_hosts.is_empty() {
        println!("No host has this file open or locked.");
    }
    for host in &openers.unknown_hosts {
        println!("No answer from {}, which may have the file open; run 'fuser -v' on the file there.", escaped(host));
    }
}

fn rows(host: &HostUse, has_answered: bool) -> Vec<[String; 5]> {
    let row = |pid: &str, access, is_locked, what: &str| {
        let lock = if is_locked { "yes" } else { "no" };
        [host.host.as_str(), pid, access, if has_answered { lock } else { "?" }, what].map(escaped)
    };
    let mut rows = Vec::new();
    for process in &host.processes {
        let access = if process.writable { "write" } else { "read" };
        let vm = process.vm.as_ref().map_or_default(|name| format!(" (VM {name})"));
        rows.push(row(&process.pid.to_string(), access, process.locked, &format!("{}{vm}", process.program)));
    }
    let has_other_lock = host.locked && !host.processes.iter().any(|process| process.locked);
    if let Some(device) = &host.device {
        let holder = host.holder.as_ref().map_or_default(|holder| format!(" for {holder}"));
        rows.push(row("-", "-", has_other_lock, &format!("attached as {device}{holder}")));
    } else if rows.is_empty() {
        rows.push(row("-", "-", has_other_lock, "unknown, such as a loop device or a memory mapping"));
    } else if has_other_lock {
        rows.push(row("-", "-", true, "a lock that was inherited from another process"));
    }
    rows
}
