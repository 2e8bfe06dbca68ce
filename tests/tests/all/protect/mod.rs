//! `luna backup` and `luna protect` on real mounts. `qemu-img` judges what they restore, and `faketime` makes the days pass.

mod backups;
mod belongings;
mod contents;
mod definitions;
mod deletions;
mod firmware;
mod histories;
pub(crate) mod lab;
mod layouts;
mod lifecycles;
mod long_term;
mod names;
mod ninety_days;
mod owners;
pub(crate) mod platform;
mod policies;
mod recoveries;
mod reports;
mod repository;
mod restored_guests;
mod restores;
mod service;
mod shared_repository;
mod successors;
mod surroundings;
mod whole_plans;
mod whole_vms;
