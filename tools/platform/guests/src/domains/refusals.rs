//! The words for a [`Refusal`]: what would be damaged, and how to go on deliberately.

use luna_client::escape::escaped;
use luna_client::paste;
use luna_ha_core::{Doubt, Refusal};
use std::path::Path;

/// Two clauses without a final period.
pub struct Explanation {
    /// It calls the VM "it".
    pub cause: String,
    /// What an administrator can do.
    pub remedy: String,
}

/// Why `host` does not start the domain `name` of the volume that is mounted on `root`.
pub fn explain(refusal: &Refusal, name: &str, host: &str, root: &Path) -> Explanation {
    let word = paste::word(name);
    let start = format!("luna ha {} {word} --start", paste::path(root));
    let start_waiting = format!("luna ha {} --start-waiting", paste::path(root));
    let discard = format!("to boot it afresh, run 'virsh managedsave-remove {word}' on {host}");
    let (cause, remedy) = match refusal {
        Refusal::Active(other) => (format!("it is running or starting on {other}"), format!("see 'luna ha {}'", paste::path(root))),
        Refusal::Standby(set) => (
            "it has failed over to the other site, so its images here are outdated".into(),
            format!("to bring it back, run: luna replica failover {} --replace", paste::word(set)),
        ),
        Refusal::OutdatedDefinition(home) if home == host => {
            ("the volume has a later definition of it".into(), format!("start it with: {start}"))
        }
        Refusal::OutdatedDefinition(home) => {
            (format!("this definition predates its last run on {home}"), format!("start it with: {start}"))
        }
        Refusal::OutdatedMemory(home) => {
            (format!("its memory was saved before its last run on {home}, and would corrupt its file systems"), discard)
        }
        Refusal::ChangedDisk(image) => (
            format!("its saved memory on {host} is older than {image}, and would corrupt its file systems"),
            format!(
                "{discard}; if the image was only copied, touch {} there",
                paste::word(&format!("/var/lib/libvirt/qemu/save/{name}.save"))
            ),
        ),
        Refusal::LeftImage { image, successor } => (
            format!("its definition names {image}, but that drive changed to {successor} while it ran, as with a snapshot or a block job"),
            format!(
                "define it with {successor}; to give up what it has written there, or if the two disks are unrelated, rename that file \
                 until the VM has started"
            ),
        ),
        Refusal::UnexplainedDrive(drive) => (
            format!("its drive {drive} last had another image than its saved definition says, as after an external snapshot or a restore"),
            format!("define it with the right one and start it with virsh, or accept the saved one with: {start} --force"),
        ),
        Refusal::Doubt(Doubt::ColdStart { .. }) => (
            "all hosts were down, so it may have failed over to the other site".into(),
            format!("it starts when that site has answered; if no VM runs there, use: {start_waiting}"),
        ),
        Refusal::Doubt(Doubt::Reverted) => ("the LUN was reverted or copied".into(), format!("if it runs nowhere else, use: {start}")),
        Refusal::Doubt(Doubt::Unmounted) => {
            ("its host unmounted the volume without recording how it ended".into(), "decide with --start or --stop".into())
        }
        Refusal::NameTaken => (
            format!("{host} has another VM with its name, or with the same file for its UEFI variables"),
            "rename one with 'virsh domrename', or give it another <nvram>".into(),
        ),
        Refusal::MissingFile(file) => (
            format!("{host} lacks {file}"),
            "provide that there, with the same mount points on all hosts, or remove it from the definition".into(),
        ),
        Refusal::MissingNetwork(network) => (format!("{host} lacks the network {network}"), "create or start that there".into()),
        Refusal::NoDefinition => ("the volume has no definition of it".into(), "define it and start it with virsh".into()),
    };
    Explanation { cause: escaped(cause), remedy: escaped(remedy) }
}
