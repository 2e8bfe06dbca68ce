//! Asks the other site whether this one is still the primary site of a set, without sending anything.
//!
//! Invariant: no file of the volume is open while it waits for the link.

use super::catalog::read_state;
use super::connection::{Connection, Target};
use super::round::hello_to;
use super::send::SendOptions;
use super::store::Store;
use crate::rules::message::{Inventory, Message, Refusal, unexpected};
use crate::rules::primary::{Role, SetState};
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;

fn greet(settings: &SendOptions, target: &Target, state: &SetState) -> Result<Inventory> {
    let connection = Connection::open(target, settings.via.as_deref(), settings.timeout)?;
    let hello = Message::Hello(hello_to(target, state, settings.timeout)?);
    match connection.link.send(&hello).and_then(|()| connection.link.receive()) {
        Ok(Message::Inventory(inventory)) => Ok(inventory),
        Ok(_) => bail!(unexpected()),
        Err(error) => Err(connection.explain(error)),
    }
}

/// Returns once [`Sites`](crate::sites::Sites) has the answer, whichever that is.
pub fn ask(settings: &SendOptions) -> Result<()> {
    let directory = settings.directory.as_deref().context("the set has no replica directory")?;
    let is_primary = |store: &Store, state: &SetState| state.role(&store.volume) == Role::Primary && !state.is_restoring;
    let asking = Store::open(directory).and_then(|store| Ok(read_state(&store, &[])?.filter(|state| is_primary(&store, state))))?;
    let Some(asking) = asking else { return Ok(()) };
    let mut answer = Err(unexpected().into());
    for target in &settings.targets {
        answer = greet(settings, target, &asking);
        if answer.as_ref().err().is_none_or(|error| error.downcast_ref().is_some_and(|refusal: &Refusal| refusal.primary.is_some())) {
            break;
        }
    }
    let store = Store::open(directory)?;
    let lock = store.lock_state()?;
    let Some(mut state) = read_state(&store, &[])?.filter(|state| state.primary.is_same(&asking.primary)) else { return Ok(()) };
    match answer {
        Ok(inventory) => {
            ensure!(!inventory.points.is_empty(), "that site has no recovery point for {}, so only a transfer counts", escaped(directory));
            lock.note_acceptance()
        }
        Err(error) => {
            if let Some(other) = error.downcast_ref().and_then(|refusal: &Refusal| refusal.primary.as_ref()) {
                state.learn_of(other, &store.volume);
            }
            if is_primary(&store, &state) { Err(error) } else { lock.write_state(&state) }
        }
    }
}
