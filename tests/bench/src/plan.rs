//! What `luna-bench run` measures.

use std::path::PathBuf;
use std::time::Duration;

use crate::rows::{Measure, Row};
use crate::site::Kind;

/// Settings of a run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Number of rounds.
    pub rounds: usize,
    /// Duration of one measurement, in each round.
    pub time: Duration,
    /// Latencies of the LUNs.
    pub latencies_ms: Vec<u64>,
    /// Kinds of LUNs.
    pub kinds: Vec<Kind>,
    /// Names of rows and parts. Empty: all.
    pub only: Vec<String>,
    /// One or two `luna` binaries. Empty: the one in the directory of this program.
    pub luna: Vec<PathBuf>,
    /// Mount options for the last binary. An older one may not know them.
    pub newest_options: Option<String>,
    /// Directory for LUN files and mount points.
    pub medium: PathBuf,
    /// The same for the data path, on a real disk.
    pub disk: PathBuf,
    /// File for the figures as JSON.
    pub json: Option<PathBuf>,
}

impl Plan {
    pub(crate) fn wants(&self, name: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| only == name)
    }

    /// Random I/O on a simulated array mostly measures that array, so those rows run only if they are named.
    pub(crate) fn wants_row(&self, row: &Row) -> bool {
        self.wants(row.name) && !(self.only.is_empty() && matches!(row.measure, Measure::Data(_)))
    }
}
