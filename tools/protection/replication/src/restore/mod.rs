//! Turns recovery points into disk images, for a failover, a failback or a test.
//!
//! Invariants:
//! - No content is lost: an image is replaced only after a snapshot of it is durable.
//! - The new epoch is durable before the first image is touched, so the old site is refused from then on.

mod all;
mod doubts;
mod files;
mod needs;
mod options;
mod set;
mod standing;

use crate::list::At;
pub use all::restore_all;
use anyhow::Result;
use doubts::require_no_other_files;
use files::Layout;
pub use files::{Action, RestoredImage};
use luna_guests::recovery::NewVm;
pub use options::{Allowances, RestoreOptions};
pub use set::Restored;
use set::{Restore, chosen_point, open_registry, register_only};
use standing::Standing;

/// Creates the images of a recovery point as clones. Unless they are test copies, this site becomes the primary one.
pub fn restore(options: &RestoreOptions) -> Result<Restored> {
    let only_registers = options.registers && !options.replace && options.at.is_none();
    if only_registers && Standing::of(&options.dir) != Standing::Replica {
        return register_only(options, &open_registry(options, &options.dir)?, &options.dir);
    }
    match (&options.into, &options.new_name) {
        (None, _) => restore_alone(options, Layout::Failover),
        (Some(directory), None) => restore_alone(options, Layout::Flat(directory)),
        (Some(directory), Some(name)) => {
            let point = chosen_point(options, &options.dir)?;
            let new_vm = NewVm::new(name, point.paths_and_needs());
            let options = RestoreOptions { at: Some(At::Name(point.name().to_owned())), ..options.clone() };
            restore_alone(&options, Layout::NewVm(directory, &new_vm))
        }
    }
}

fn restore_alone(options: &RestoreOptions, layout: Layout<'_>) -> Result<Restored> {
    require_no_other_files(options, layout, std::slice::from_ref(&options.dir))?;
    let restore = Restore::open(options, layout, &[])?;
    restore.complete(restore.place_images(&options.dir)?)
}
