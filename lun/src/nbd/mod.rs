//! The NBD client: a LUN that a server on this or another machine exports.
//!
//! `sync` is for metadata, with one request at a time per connection (`exchange`). `queue` is for file data, with many requests per
//! connection (`connection`, `receiver`). `fence` orders `luna serve` to fence a host.
//! `handshake` negotiates the export, `wire` has the constants of the protocol, `reconnect` has the rules for broken connections.
//! Supported: TCP and Unix sockets, fixed newstyle negotiation, simple replies. Not supported: TLS.

use std::sync::Arc;

use self::ending::add_client;
use crate::space::Shortage;
use crate::{DataQueue, Disk, InlineQueue, Lun, LunSpec, OpenOptions, Result};

pub(crate) mod connection;
mod ending;
mod exchange;
pub(crate) mod fence;
pub(crate) mod handshake;
pub(crate) mod queue;
pub(crate) mod receiver;
pub(crate) mod reconnect;
pub(crate) mod redial;
pub(crate) mod split;
pub(crate) mod sync;
pub(crate) mod table;
pub mod wire;

#[cfg(test)]
mod tests;

/// Opens an NBD export. If writes may wait for space, those of the data queue note in `shortage` that they do.
pub(crate) fn open(spec: &LunSpec, options: &OpenOptions, shortage: &Arc<Shortage>) -> Result<Lun> {
    let (target, first) = reconnect::Target::open(spec, options)?;
    let target = Arc::new(target);
    let pool = Arc::new(sync::NbdDisk::new(Arc::clone(&target), first)?);
    add_client(&target.what, Arc::downgrade(&pool) as _);
    let disk: Arc<dyn Disk> = pool;
    let guarded = options.gate.as_ref().map(|gate| gate.guard(Arc::clone(&disk)));
    let queue: Arc<dyn DataQueue> = if options.disk_only {
        Arc::new(InlineQueue::new(guarded.unwrap_or_else(|| Arc::clone(&disk))))
    } else {
        let what = target.what.clone();
        let patience = guarded.filter(|_| options.waits_for_space()).map(|disk| (disk, Arc::clone(shortage)));
        let queue = connection::NbdQueue::new(target, patience)?;
        add_client(&what, Arc::downgrade(&queue.inner) as _);
        Arc::new(queue)
    };
    Ok(Lun { disk, queue, reservation: None })
}
