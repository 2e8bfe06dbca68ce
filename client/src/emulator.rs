//! Finds this host's QEMU, and asks it which devices it was built with. Distributions differ in both.

use crate::limited;
use serde_json::Value;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

const USUAL_NAME: &str = "qemu-system-x86_64";
/// The RHEL family ships its only emulator here, outside of `PATH`.
const RHEL_PATH: &str = "/usr/libexec/qemu-kvm";
const QUERY_TIMEOUT: Duration = Duration::from_mins(1);
const QMP_COMMANDS: &str = r#"{"execute": "qmp_capabilities"}
{"execute": "qom-list-types", "arguments": {"implements": "device"}}
{"execute": "quit"}
"#;

/// The emulator for x86-64 guests. The places and their order are those in which libvirt looks for its default.
pub fn find() -> Option<PathBuf> {
    find_in(&std::env::var_os("PATH").unwrap_or_default(), Path::new(RHEL_PATH))
}

fn find_in(search_path: &OsStr, last_resort: &Path) -> Option<PathBuf> {
    let usual = std::env::split_paths(search_path).map(|directory| directory.join(USUAL_NAME));
    usual.chain([last_resort.to_owned()]).find(|program| program.is_file())
}

/// The names that `-device` accepts. `None` if the emulator does not start or does not reply.
pub fn devices(emulator: &Path) -> Option<BTreeSet<String>> {
    let (input, mut commands) = std::io::pipe().ok()?;
    // The pipe stays open, because QEMU drops the commands that it has queued when its input ends.
    commands.write_all(QMP_COMMANDS.as_bytes()).ok()?;
    let mut command = Command::new(emulator);
    command.args(["-machine", "none", "-nodefaults", "-no-user-config", "-display", "none", "-qmp", "stdio"]);
    let output = limited::output_until(&mut command, input.into(), Instant::now() + QUERY_TIMEOUT).ok()?;
    let mut replies = serde_json::Deserializer::from_slice(&output.bytes).into_iter::<Value>().map_while(Result::ok);
    let list = replies.find(|reply| reply["return"].is_array())?;
    Some(list["return"].as_array()?.iter().filter_map(|kind| kind["name"].as_str()).map(String::from).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::temporary::Scratch;

    #[test]
    fn the_emulator_of_rhel_is_found_outside_of_the_path() {
        let scratch = Scratch::create().expect("a directory");
        let usual = scratch.path().join(USUAL_NAME);
        let of_rhel = scratch.path().join("qemu-kvm");
        let found = || find_in(scratch.path().as_os_str(), &of_rhel);
        assert_eq!(found(), None);
        std::fs::write(&of_rhel, "").expect("a file");
        assert_eq!(found().as_ref(), Some(&of_rhel));
        std::fs::write(&usual, "").expect("a file");
        assert_eq!(found(), Some(usual));
    }
}
