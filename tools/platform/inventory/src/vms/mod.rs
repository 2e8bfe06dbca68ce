//! Which VMs a volume has, and which files each of them needs.
//!
//! A VM is what its [`Description`] says, which Luna derives from the definition in Proxmox VE or libvirt. The *directory rule* covers all
//! other disk images: those of one directory count as one VM. Each VM is identified by its *source*, a path that need not exist.
//!
//! Invariants:
//! - The result depends only on the volume, so all hosts agree on it.
//! - Nothing is looked up on a file system that could hang independently of the volume.
//! - The content of an image never decides its format, because a guest can write any header into a raw disk.

mod assembly;
mod catalog;
pub mod description;
mod inventory;
mod media;
pub mod overlays;
mod owner;
mod resolver;
pub mod selection;
#[cfg(test)]
mod tests;

pub use catalog::{Catalog, CatalogVersion, POLICIES_FILE};
pub use description::Description;
pub use inventory::{Inventory, Vms};
pub use owner::GuestNumber;
pub use resolver::{Place, Resolved, Resolver};
