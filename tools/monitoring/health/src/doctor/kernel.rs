//! Lists the features that this host's kernel cannot support. They are no faults, because VMs run without them.

use super::scene::{Finding, HOST, MissingCalls, Scene, State, finding};
use luna_sys::kernel::{Version, version_of};

/// The first version in which a file that is opened for direct I/O by FUSE can be mapped shared, as swtpm does with its state.
pub(super) const MIN_VERSION_FOR_SHARED_MMAP: Version = [6, 6];

/// What the version of the kernel suggests. Distributions backport some of these features, which cannot be probed without a change.
const LIMITS_BEFORE: [(Version, &str); 7] = [
    ([4, 20], "cp copies images instead of cloning them, and requests are limited to 128 KiB"),
    ([5, 1], "native asynchronous I/O on an image has only one request in flight"),
    (luna_sys::loop_device::MIN_KERNEL, "luna attach and the CSI driver are refused"),
    ([5, 14], "a process in a removed directory can find itself in a new one that another host has created"),
    ([5, 18], "the daemon does not return unused memory"),
    (MIN_VERSION_FOR_SHARED_MMAP, "writable files cannot be mapped shared"),
    ([6, 9], "the mount option resume has no effect"),
];

pub(super) fn probe_calls() -> MissingCalls {
    // A kernel that has the call rejects the empty path.
    let opened = rustix::mount::open_tree(rustix::fs::CWD, "", rustix::mount::OpenTreeFlags::OPEN_TREE_CLOEXEC);
    MissingCalls { pidfd_open: !luna_sys::process::has_pidfds(), open_tree: opened.is_err_and(|error| error == rustix::io::Errno::NOSYS) }
}

pub(super) fn features(scene: &Scene) -> Vec<Finding> {
    let missing = &scene.missing_calls;
    let of_calls = [
        (missing.open_tree, "without open_tree(2), luna attach is refused, and files that a mount hides are not found"),
        (missing.pidfd_open, "without pidfd_open(2), stop-vms kills VMs, but no containers"),
    ];
    let of_calls = of_calls.into_iter().filter(|(is_missing, _)| *is_missing).map(|(_, limit)| limit.to_owned());
    let version = version_of(&scene.read("proc/sys/kernel/osrelease"));
    let of_version = LIMITS_BEFORE.into_iter().filter(|(needed, _)| version.is_some_and(|version| version < *needed));
    let of_version = of_version.map(|([major, minor], limit)| format!("without Linux {major}.{minor} or a backport, {limit}"));
    of_calls.chain(of_version).map(|found| Finding { is_noteworthy: true, ..finding(State::Ok, HOST, found, "", "") }).collect()
}

#[cfg(test)]
mod tests {
    use super::super::tests::{ALL, found, scene, status};
    use super::*;

    fn listed(release: &str, missing_calls: MissingCalls) -> Vec<String> {
        let (_root, scene) = scene(&[("proc/sys/kernel/osrelease", release)], status());
        let scene = Scene { missing_calls, ..scene };
        assert_eq!(found(&scene), [], "an old kernel is no fault");
        super::super::lines(&scene.run(&ALL))
            .lines()
            .filter_map(|line| Some(line.strip_prefix("ok    kernel: this host: ")?.into()))
            .collect()
    }

    #[test]
    fn each_kernel_has_its_own_limits() {
        for (release, limits) in
            [("4.19.0+1", 7), ("5.10.0-32-amd64", 4), ("6.1.0-40-amd64", 2), ("6.8.12-4-pve", 1), ("6.12.0", 0), ("", 0)]
        {
            assert_eq!(listed(release, MissingCalls::default()).len(), limits, "{release}");
        }
        assert_eq!(listed("6.8-rc1", MissingCalls::default()), ["without Linux 6.9 or a backport, the mount option resume has no effect"]);
    }

    #[test]
    fn a_disabled_system_call_counts_on_any_kernel() {
        let limits = listed("7.3.0", MissingCalls { pidfd_open: true, open_tree: false });
        assert_eq!(limits, ["without pidfd_open(2), stop-vms kills VMs, but no containers"]);
    }
}
