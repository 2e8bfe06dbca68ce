//! What SELinux must allow so that libvirt's VMs can open images on a volume.
//!
//! The policy gives all files on FUSE the type `fusefs_t`, which libvirt cannot relabel, and lets VMs use that type only under a boolean.

use crate::action::Action;
use crate::gap::Gap;
use crate::host::Host;

const CHECK: &str = "selinux";
const BOOLEAN: &str = "virt_use_fusefs";
const ENABLE: [&str; 4] = ["setsebool", "-P", BOOLEAN, "on"];
/// Distributions with an immutable `/usr` keep the policy store in `/etc`.
const STORE_ROOTS: [&str; 2] = ["var/lib/selinux", "etc/selinux"];

/// What `setsebool -P` has recorded for the next boot.
#[derive(Clone, Copy)]
enum Stored {
    On,
    Off,
    Unset,
    /// The policy store cannot be found.
    Unknown,
}

fn stored(host: &Host) -> Stored {
    let config = host.text("etc/selinux/config");
    let policy = config.lines().find_map(|line| line.trim().strip_prefix("SELINUXTYPE=")).unwrap_or("targeted");
    let Some(store) = STORE_ROOTS.iter().map(|root| format!("{root}/{policy}/active")).find(|store| host.has(store)) else {
        return Stored::Unknown;
    };
    let settings = host.text(format!("{store}/booleans.local"));
    match settings.lines().find_map(|line| line.strip_prefix(BOOLEAN)?.strip_prefix('=')) {
        Some("1") => Stored::On,
        Some(_) => Stored::Off,
        None => Stored::Unset,
    }
}

/// The gap of a libvirt host whose policy keeps VMs from a volume with these mount options. Permissive mode counts too, because it is temporary.
pub fn denied_images(host: &Host, options: &[String]) -> Option<Gap> {
    // With this option, the files have the type that the administrator has chosen.
    if !host.has_libvirt() || options.iter().any(|option| option.starts_with("context=")) {
        return None;
    }
    // The file has the current and the pending value. It is missing without SELinux, or if the policy has no such boolean.
    let is_on = host.text(format!("sys/fs/selinux/booleans/{BOOLEAN}")).split_whitespace().next()? == "1";
    let why = "while SELinux enforces, no VM can open an image on a FUSE file system without it";
    let enable = Action::run(&ENABLE);
    match (is_on, stored(host)) {
        (true, Stored::On | Stored::Unknown) => None,
        (_, Stored::Off) => {
            let advice = format!("run '{}', or mount the volume with context=system_u:object_r:svirt_image_t:s0", ENABLE.join(" "));
            Some(Gap::conflict(CHECK, format!("the SELinux boolean {BOOLEAN} has been turned off permanently"), why, advice))
        }
        (true, Stored::Unset) => Some(Gap::new(CHECK, format!("the SELinux boolean {BOOLEAN} is not set permanently"), why, vec![enable])),
        (false, _) => Some(Gap::new(CHECK, format!("the SELinux boolean {BOOLEAN} is off"), why, vec![enable])),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use luna_client::temporary::Scratch;

    #[derive(Debug, PartialEq, Eq)]
    enum Outcome {
        Nothing,
        Enabled,
        Conflict,
    }

    const LIBVIRT: (&str, &str) = ("usr/sbin/virtqemud", "");
    const ON: (&str, &str) = ("sys/fs/selinux/booleans/virt_use_fusefs", "1 1");
    const OFF: (&str, &str) = (ON.0, "0 0");
    const STORE: &str = "var/lib/selinux/targeted/active/booleans.local";

    fn outcome(files: &[(&str, &str)], option: &str) -> Outcome {
        let scratch = Scratch::create().unwrap();
        let host = Host { root: scratch.path().into() };
        for (path, content) in files {
            std::fs::create_dir_all(host.path(path).parent().unwrap()).unwrap();
            std::fs::write(host.path(path), content).unwrap();
        }
        match denied_images(&host, &[option.into()]) {
            None => Outcome::Nothing,
            Some(gap) if gap.actions() == [Action::run(&ENABLE)] => Outcome::Enabled,
            Some(_) => Outcome::Conflict,
        }
    }

    #[test]
    fn the_boolean_must_be_on_now_and_after_a_reboot() {
        let other_policy = ("etc/selinux/config", "# SELINUXTYPE=mls\nSELINUXTYPE=default\n");
        for (files, expected) in [
            (&[LIBVIRT][..], Outcome::Nothing),
            (&[OFF], Outcome::Nothing),
            (&[LIBVIRT, OFF], Outcome::Enabled),
            (&[LIBVIRT, ON], Outcome::Nothing),
            (&[LIBVIRT, ON, (STORE, "# Do not edit directly.\n\nvirt_use_nfs=0\nvirt_use_fusefs=1\n")], Outcome::Nothing),
            (&[LIBVIRT, ON, (STORE, "virt_use_nfs=1\n")], Outcome::Enabled),
            (&[LIBVIRT, ON, other_policy, ("etc/selinux/default/active/commit_num", "1")], Outcome::Enabled),
            (&[LIBVIRT, OFF, (STORE, "virt_use_fusefs=1\n")], Outcome::Enabled),
            (&[LIBVIRT, OFF, (STORE, "virt_use_fusefs=0\n")], Outcome::Conflict),
            (&[LIBVIRT, ON, (STORE, "virt_use_fusefs=0\n")], Outcome::Conflict),
        ] {
            assert_eq!(outcome(files, "discard"), expected, "{files:?}");
        }
    }

    #[test]
    fn only_a_context_for_all_files_replaces_the_boolean() {
        assert_eq!(outcome(&[LIBVIRT, OFF], "context=\"system_u:object_r:svirt_image_t:s0\""), Outcome::Nothing);
        assert_eq!(outcome(&[LIBVIRT, OFF], "rootcontext=system_u:object_r:svirt_image_t:s0"), Outcome::Enabled);
    }
}
