//! The sending site: one run, which delivers the present content of the images to any host of the other site.
//!
//! - A **recovery point** has snapshots of all images of one VM at one instant. The **replica directory** lists them on each site.
//! - A **target** is a host of the other site. Any of them can receive, so the sender moves on to the next one after a failure.
//! - A **round** transfers one recovery point (the module `round`). If an earlier round was interrupted, it finishes that older recovery
//!   point, which is then called **resumed**.
//! - An **attempt** is a round with the current target. It holds the **send lock**, which admits one transfer for each replica directory.
//! - A **run** makes attempts until it has delivered a new recovery point, or has tried each target.
//! - A failure **needs a decision** if no retry can cure it, as when the other site has become the primary one.
//!
//! | module | job |
//! |---|---|
//! | `options`, `events` | what the caller asks for, and what it is told |
//! | `attempt` | makes one attempt, and keeps the connection between attempts |
//! | `once` | the loop of a run |

mod attempt;
mod events;
mod once;
mod options;

pub use super::connection::Target;
use super::images::Subject;
pub use super::upload::Counts;
use anyhow::Result;
use attempt::Sender;
pub use events::{Delivered, Event};
use luna_client::lun_check::require_lun_of;
pub use options::SendOptions;

/// Sends a recovery point of the images. Each target is tried once.
pub fn send(settings: &SendOptions, on_event: &dyn Fn(Event<'_>)) -> Result<()> {
    let mut sender = Sender::new(settings, on_event)?;
    require_lun_of(&settings.images[0], None)?;
    for path in &settings.images {
        luna_inventory::vms::selection::require_unambiguous_path(path)?;
    }
    sender.subject = Subject::of_arguments(&settings.images);
    once::run(&mut sender)
}

/// One round for the VM of a policy. Each target is tried once, and the snapshots are taken on the calling thread. With an interval, which
/// the caller keeps, both sites record that, and a nearly full source pauses with an error.
pub fn send_for_policy(settings: &SendOptions, on_event: &dyn Fn(Event<'_>)) -> Result<()> {
    let mut sender = Sender::new(settings, on_event)?;
    // A policy derives the replica directory from that of the VM, so it cannot be the wrong one.
    sender.follows_directories = true;
    sender.subject = Subject::vm(&settings.images[0])?;
    once::run(&mut sender)
}
