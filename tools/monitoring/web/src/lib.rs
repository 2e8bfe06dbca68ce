//! The read-only dashboard of `luna web`.
//!
//! Data flows one way: [`collect`] fills the `observations`, `model` turns them into the data of one view, and `routes` sends that as JSON
//! or through `pages` as HTML. All verdicts are those of [`luna_health`] and [`luna_protect`].
//!
//! Invariants:
//! - A request is answered from memory. It never waits for the daemon, the mount or the LUN.
//! - This process never accesses the mount or the LUN. Child processes do, because a process that waits for an unreachable LUN may be
//!   impossible to kill. They run this executable, which must therefore offer [`collect::probe::COMMAND`].
#![forbid(unsafe_code)]

pub mod access;
pub mod collect;
mod history;
pub mod http;
mod inventory;
mod model;
mod observations;
mod pages;
mod routes;

use access::Access;
use anyhow::{Context, Result};
use observations::Observations;
use parking_lot::Mutex;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Serves the dashboard of whatever volume is mounted on `dir`. Returns only if it cannot start. Without `scan_pause`, the pause
/// between scans follows their cost.
pub fn serve(dir: &Path, listener: TcpListener, access: Access, scan_pause: Option<Duration>) -> Result<!> {
    let observations = Arc::new(Mutex::new(Observations::new(dir)));
    collect::start(&observations, scan_pause).context("cannot start the collector")?;
    http::serve(listener, move |request| routes::answer(request, &access, &observations)).context("cannot start the web server")
}
