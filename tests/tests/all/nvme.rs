//! Tests with NVMe: the NVMe/TCP target of Linux with reservations, and hosts with native multipath, in one guest (`tests/nvme/README.md`).
//!
//! QEMU emulates the processor of this guest, so CI runs only one short case. `make san` runs most of the others.

use super::san::{Guest, case_in};
use luna_tests::Result;

#[test]
#[ignore = "make test-release runs it"]
fn hosts_share_a_namespace_and_a_killed_one_is_fenced() -> Result {
    case_in(&Guest { name: "nvme", made: "initrd" }, 2, "short", &[("SAN_size", "1G")])
}

#[test]
#[ignore = "make test-release runs it"]
fn the_target_of_linux_is_certified_and_forgets_its_keys() -> Result {
    case_in(&Guest { name: "nvme", made: "initrd" }, 2, "../../san/cases/certify", &[("SAN_size", "128M")])
}
