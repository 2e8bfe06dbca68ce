//! `luna ha` with the real libvirt and QEMU. `tools/platform/ha-core` has the simulation.

mod failures;
mod images;
mod maintenance;
mod operations;
mod outages;
mod plain_libvirt;
mod records;
mod reverts;
mod sites;
mod starts;

/// Succeeds if the processor of the VM `web` is stopped by a signal.
const IS_SUSPENDED: &str = r"grep -q '(CPU 0/TCG) T' /proc/$(cat /run/libvirt/qemu/web.pid)/task/*/stat";
const KILL_WEB: &str = "kill -KILL $(cat /run/libvirt/qemu/web.pid)";
/// Succeeds once a host has removed its outdated definition of that VM.
const IS_RETIRED: &str = "test ! -e /etc/libvirt/qemu/web.xml -a ! -e /run/libvirt/qemu/web.pid";
