//! Whole VMs under real libvirt. A recovery counts only if the guest of [`luna_tests::judge`] boots and approves.

mod backup_guide;
mod controls;
mod encryption;
mod everyday;
mod interruptions;
mod listing;
mod losses;
mod manual;
mod site;
