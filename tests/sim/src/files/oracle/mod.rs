//! Decides whether everything holds that was guaranteed to the guests.
//!
//! `names` knows the one correct tree, `data` the allowed sets of bytes. This file connects them: it knows which journal batches each
//! host had guaranteed (by fsync and sync), and which batches of a failed host survived. The replay itself reports the second number.
//! If it kept fewer batches than guaranteed, or reports a wrong number, the rest of the oracle finds a contradiction.

pub(crate) mod data;
pub(crate) mod names;

use crate::check::HostId;
use data::{Change, Data, File};
use luna_format::Ino;
use names::{Got, Names, Op};
use std::collections::BTreeMap;

/// The guarantees to the guests.
pub(crate) struct Oracle {
    pub(crate) names: Names,
    pub(crate) data: Data,
    /// The newest journal batch that each host had guaranteed.
    promised: BTreeMap<HostId, u64>,
    /// By host and inode: times and journal batches of its changes.
    touched: BTreeMap<(HostId, Ino), Vec<(u64, u64)>>,
    /// The newest batch that a replay found, by host.
    found: BTreeMap<HostId, u64>,
    /// Number of open handles.
    opens: BTreeMap<(HostId, File), u32>,
    /// Number of operations.
    pub(crate) operations: u64,
    /// Operations that were lost with their hosts.
    pub(crate) lost: u64,
}

impl Oracle {
    pub(crate) fn new(root: Ino) -> Self {
        Self {
            names: Names::new(root),
            data: Data::default(),
            promised: BTreeMap::new(),
            touched: BTreeMap::new(),
            found: BTreeMap::new(),
            opens: BTreeMap::new(),
            operations: 0,
            lost: 0,
        }
    }

    /// A host completed an operation on names.
    pub(crate) fn name(&mut self, who: HostId, seq: u64, op: Op, got: Got) -> Result<(), String> {
        self.operations += 1;
        let number = match &op {
            Op::Chmod(i, _) | Op::SetX(i, ..) | Op::Link(i, ..) => Some(*i),
            Op::Create(..) | Op::Mkdir(..) => {
                if let Got::Ino(i, _) = got {
                    Some(i)
                } else {
                    None
                }
            }
            _ => None,
        };
        if let Some(i) = number.filter(|_| !matches!(got, Got::Errno(_))) {
            let now = self.data.now();
            self.touched.entry((who, i)).or_default().push((now, seq));
        }
        let opens = &self.opens;
        self.names.record(who, seq, op, got, &|ino| opens.keys().any(|(_, f)| f.0 == ino))
    }

    /// Notes a new handle, and returns its file.
    pub(crate) fn opened(&mut self, who: HostId, ino: Ino) -> Option<File> {
        let file = (ino, self.names.last_generation(ino)?);
        *self.opens.entry((who, file)).or_default() += 1;
        Some(file)
    }

    pub(crate) fn closed(&mut self, who: HostId, file: File) {
        if let Some(n) = self.opens.get_mut(&(who, file)) {
            *n -= 1;
            if *n == 0 {
                self.opens.remove(&(who, file));
            }
        }
    }

    pub(crate) fn begin(&mut self, id: u64, who: HostId, file: File, change: Change) {
        self.operations += 1;
        self.data.begin(id, who, file, change);
    }

    /// An fsync completed.
    pub(crate) fn synced(&mut self, who: HostId, file: File, start: u64) {
        self.data.synced(who, Some(file), start);
        // Changes that were made during the fsync may be in a later batch.
        let before = self.touched.get(&(who, file.0)).into_iter().flatten().filter(|(at, _)| *at < start);
        if let Some(seq) = before.map(|(_, seq)| *seq).max() {
            self.promise(who, seq);
        }
    }

    /// A sync completed. Everything up to batch `seq` is durable.
    pub(crate) fn synced_all(&mut self, who: HostId, seq: u64, start: u64) {
        self.data.synced(who, None, start);
        self.promise(who, seq);
    }

    fn promise(&mut self, who: HostId, seq: u64) {
        let p = self.promised.entry(who).or_default();
        *p = (*p).max(seq);
    }

    /// A replay has read the journal of this host, up to batch `last`. A second replay must find the same batches.
    pub(crate) fn found(&mut self, who: HostId, last: u64) -> Result<(), String> {
        let before = *self.found.entry(who).or_insert(last);
        if before == last {
            Ok(())
        } else {
            Err(format!("journal: a replay found batches of {who:?} up to {before}, another one up to {last}"))
        }
    }

    /// The host was recovered.
    pub(crate) fn recovered(&mut self, who: HostId) -> Result<(), String> {
        // If no replay found a dirty journal, the host never had one.
        let kept = self.found.get(&who).copied().unwrap_or(u64::MAX);
        let promised = self.promised.get(&who).copied().unwrap_or(0);
        if kept < promised {
            return Err(format!("journal: {who:?} had guaranteed batch {promised}, but replay found only {kept} (I5)"));
        }
        self.end_host(who, kept)
    }

    /// The host unmounted: all its changes are there.
    pub(crate) fn left(&mut self, who: HostId) -> Result<(), String> {
        self.end_host(who, u64::MAX)
    }

    fn end_host(&mut self, who: HostId, kept: u64) -> Result<(), String> {
        self.close_handles(who);
        self.lost += self.names.drop_lost(who, kept)? as u64;
        self.data.end_host(who, kept);
        Ok(())
    }

    /// The process of this host has ended, and its handles with it.
    pub(crate) fn close_handles(&mut self, who: HostId) {
        self.opens.retain(|(w, _), _| *w != who);
    }
}
