//! An open LUN.

use crate::{DataQueue, Disk, Reservation};
use std::sync::Arc;

/// An open LUN with both interfaces.
#[derive(Clone)]
pub struct Lun {
    /// For metadata and journals.
    pub disk: Arc<dyn Disk>,
    /// For file data.
    pub queue: Arc<dyn DataQueue>,
    /// This process's registration at a SAN device. The owner of the LUN must call [`Reservation::check`] regularly.
    pub reservation: Option<Arc<Reservation>>,
}
