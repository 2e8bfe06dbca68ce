//! Asks id(1) about the users of this host, so that any name service works, even with a static binary.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::process::{Command, Stdio};

/// The users of libvirt's QEMU on Debian and on other distributions.
const USUAL_QEMU_USERS: [&str; 2] = ["libvirt-qemu", "qemu"];
const QEMU_CONFIGURATION: &str = "/etc/libvirt/qemu.conf";

/// Empty for an unknown user.
fn ask(option: &str, user: &str) -> Vec<u32> {
    let output = Command::new("id").args([option, "--", user]).stdin(Stdio::null()).output();
    let text = output.map_or_default(|output| String::from_utf8_lossy_owned(output.stdout));
    text.split_whitespace().filter_map(|number| number.parse().ok()).collect()
}

/// A command asks only once for each user, however many files it copies.
pub(super) fn groups_of(uid: u32) -> Vec<u32> {
    static KNOWN: Mutex<BTreeMap<u32, Vec<u32>>> = Mutex::new(BTreeMap::new());
    KNOWN.lock().entry(uid).or_insert_with(|| ask("-G", &uid.to_string())).clone()
}

/// The ID of the user with this name.
pub fn user_id(name: &str) -> Option<u32> {
    // For an empty name, id(1) describes its caller.
    if name.is_empty() { None } else { ask("-u", name).pop() }
}

fn configured_user(configuration: &str) -> Option<&str> {
    let values = configuration.lines().filter_map(|line| line.trim().strip_prefix("user")?.trim_start().strip_prefix('='));
    values.filter_map(|value| value.split('"').nth(1)).next_back()
}

/// The user as whom libvirt runs QEMU on this host.
pub fn qemu_user() -> Option<u32> {
    let configuration = std::fs::read_to_string(QEMU_CONFIGURATION).unwrap_or_default();
    match configured_user(&configuration) {
        Some(user) => user.strip_prefix('+').map_or_else(|| user_id(user), |number| number.parse().ok()),
        None => USUAL_QEMU_USERS.iter().find_map(|user| user_id(user)),
    }
}
