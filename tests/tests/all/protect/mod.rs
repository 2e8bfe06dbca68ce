//! `luna backup` and `luna protect` on real mounts. `qemu-img` judges what they restore, and `faketime` makes the days pass.

mod backups;
mod definitions;
mod deletions;
mod firmware;
pub(crate) mod lab;
mod layouts;
mod names;
mod ninety_days;
mod platform;
mod policies;
mod recoveries;
mod repository;
mod restored_guests;
mod restores;
mod service;
mod shared_repository;
mod surroundings;
