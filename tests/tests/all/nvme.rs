//! Tests with NVMe: the NVMe/TCP target of Linux with reservations, and hosts with native multipath, in one guest (`tests/nvme/README.md`).
//!
//! QEMU emulates the processor of this guest, so the cases here have few rounds. `make san` runs their long forms, and the other cases.

use super::san::{Guest, case_in};
use luna_tests::Result;

/// The namespace is small, because `luna mkfs` and repairs read samples from all of it.
fn case(hosts: u32, script: &str, settings: &[(&str, &str)]) -> Result {
    case_in(&Guest { name: "nvme", made: "initrd", lun_size: "512M" }, hosts, script, settings)
}

/// Runs a case of the iSCSI guest.
fn shared_case(hosts: u32, script: &str, settings: &[(&str, &str)]) -> Result {
    case(hosts, &format!("../../san/cases/{script}"), settings)
}

#[test]
fn hosts_share_a_namespace_and_a_killed_one_is_fenced() -> Result {
    case(2, "short", &[])
}

#[test]
fn a_guest_survives_a_crash_and_an_eviction_by_reservation() -> Result {
    shared_case(2, "resume", &[])
}

#[test]
fn the_target_of_linux_is_certified_and_forgets_its_keys() -> Result {
    shared_case(2, "certify", &[("SAN_size", "128M")])
}

#[test]
fn controller_timeouts_and_lost_keys_are_noticed() -> Result {
    case(2, "settings", &[("SAN_size", "1G")])
}

/// Cases that the iSCSI guest runs too.
mod repeated {
    use super::{Result, shared_case};

    #[test]
    fn one_of_three_hosts_is_fenced_and_rejoins() -> Result {
        shared_case(3, "takeover", &[])
    }

    #[test]
    fn a_queued_write_does_not_land_after_the_recovery() -> Result {
        shared_case(2, "late-write", &[])
    }

    #[test]
    fn a_repair_that_lost_its_paths_is_fenced() -> Result {
        shared_case(2, "repairs", &[])
    }

    #[test]
    fn one_dead_path_evicts_no_host() -> Result {
        shared_case(2, "one-path", &[])
    }

    #[test]
    fn paths_and_the_target_fail_for_longer_than_the_lease() -> Result {
        shared_case(2, "faults", &[("SAN_times", "14")])
    }

    #[test]
    fn a_host_loses_power_during_large_writes() -> Result {
        shared_case(2, "power-loss", &[("SAN_size", "1G"), ("SAN_rounds", "1")])
    }

    #[test]
    fn foreign_keys_and_copies_are_noticed() -> Result {
        shared_case(2, "trouble", &[])
    }

    #[test]
    fn a_namespace_without_reservations_needs_a_watchdog() -> Result {
        shared_case(2, "no-reservations", &[])
    }

    #[test]
    fn a_host_withdraws_when_its_controllers_are_removed() -> Result {
        shared_case(2, "removed", &[])
    }

    #[test]
    fn hosts_register_and_unregister_simultaneously() -> Result {
        shared_case(3, "together", &[("SAN_rounds", "2")])
    }

    /// With shorter pauses, the writers leave the move little of the emulated CPU.
    #[test]
    fn a_volume_moves_to_another_namespace_and_hosts_are_fenced_there() -> Result {
        shared_case(2, "replace", &[("SAN_size", "4G"), ("SAN_file_size", "16M"), ("SAN_pause", "250")])
    }

    #[test]
    fn paths_fail_below_an_attached_image() -> Result {
        shared_case(2, "attach-paths", &[("SAN_rounds", "1")])
    }
}
