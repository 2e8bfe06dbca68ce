//! The label of the volume as this host knows it. Another host may change it at any time (`commands::label`).

use crate::cluster::host::Host;
use luna_format::superblock::Superblock;
use luna_fs::Volume;
use luna_label::superblock::newest_superblock;
use parking_lot::Mutex;

/// The label as this host knows it.
#[derive(Debug, Default)]
pub(crate) struct KnownLabel(Mutex<Option<Seen>>);

/// The label when this was the newest record.
type Seen = (u64, String);

impl KnownLabel {
    /// The label. `first`: that of the mount.
    pub(crate) fn text(&self, first: &Superblock) -> String {
        self.0.lock().as_ref().map_or_else(|| first.label_text(), |(_, text)| text.clone())
    }

    /// This host has changed it.
    pub(crate) fn set(&self, label: &str) {
        *self.0.lock() = Some((0, label.to_owned()));
    }

    /// Reads the label again if there is a new record: who changes it writes one.
    pub(crate) fn follow(&self, host: &Host, v: &Volume) {
        let newest = host.inspect(|c, _, _| c.epoch());
        if self.0.lock().as_ref().is_some_and(|(seen, _)| *seen == newest) {
            return;
        }
        if let Ok((_, _, sb)) = newest_superblock(&*v.disk) {
            *self.0.lock() = Some((newest, sb.label_text()));
        }
    }
}
