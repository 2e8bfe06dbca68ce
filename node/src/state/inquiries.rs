//! The state of `commands::image_users`, `commands::open_files`, `commands::writer_reports` and `commands::attach::idle`.

use luna_format::{Ino, Slot};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::Sender;

/// What a host says about its use of an image. The order of the variants is part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ImageUse {
    /// The host has the question, and will answer again.
    Checking,
    Closed,
    Open,
}

#[derive(Debug, Default)]
pub(crate) struct Inquiries {
    /// The answers to each open question of this host, by the question's number.
    pub(crate) answers: Mutex<BTreeMap<u64, BTreeMap<Slot, ImageUse>>>,
    /// Who is waiting for the report of a writer, by the number of the question.
    pub(crate) reports: Mutex<BTreeMap<u64, Sender<Option<Vec<u8>>>>>,
    /// Who is waiting for answers about open files, by the number of the question.
    pub(crate) open_files: Mutex<BTreeMap<u64, Sender<(Slot, String)>>>,
    /// Each thread that answers such a question holds a reference.
    pub(crate) running_answers: Arc<()>,
    /// Each thread that counts for another host holds a reference.
    pub(crate) running_counts: Arc<()>,
    /// For each attached image, how often its open lock had been contested when its inode was last read.
    pub(crate) reviewed_contests: Mutex<BTreeMap<Ino, u64>>,
    /// A thread is reading such inodes.
    pub(crate) is_reviewing: AtomicBool,
}
