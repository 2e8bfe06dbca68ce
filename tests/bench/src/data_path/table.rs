//! The table of the data path. A ratio is the median of the ratios within each round, so a slow phase of the host affects both of its sides.

use serde::Serialize;

use super::programs::Sample;
use crate::statistics::median;

const HEADER: &str = "| I/O | bare LUN, IOPS | floor/bare | Luna/bare | floor: CPU, us | Luna: CPU, us | CPU/floor | context switches \
    | busiest thread, % | under shared locks, us |\n|---|---|---|---|---|---|---|---|---|---|";

/// The figures of one binary.
#[derive(Debug, Clone, Serialize)]
pub struct Table {
    pub(super) title: String,
    pub(super) rows: Vec<Row>,
}

#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Row {
    pub(super) title: &'static str,
    pub(super) rounds: Vec<Round>,
    /// Per I/O. `None` if the daemon does not report it.
    pub(super) shared_lock_us: Option<f64>,
}

#[derive(Debug, Clone, Serialize)]
pub(super) struct Round {
    pub(super) bare: Sample,
    pub(super) floor: Sample,
    pub(super) luna: Sample,
}

impl Table {
    /// The table as markdown.
    pub fn markdown(&self) -> String {
        let rows: Vec<String> = self.rows.iter().map(Row::markdown).collect();
        format!("{}\n\n{HEADER}\n{}\n\n", self.title, rows.join("\n"))
    }
}

impl Row {
    fn markdown(&self) -> String {
        let cells = [
            cell(self.median(|round| round.bare.iops()), 0),
            cell(self.median(|round| round.floor.iops() / round.bare.iops()), 2),
            cell(self.median(|round| round.luna.iops() / round.bare.iops()), 2),
            cell(self.median(|round| round.floor.cpu_us_per_io()), 1),
            cell(self.median(|round| round.luna.cpu_us_per_io()), 1),
            cell(self.median(|round| round.luna.cpu_us_per_io() / round.floor.cpu_us_per_io()), 2),
            cell(self.median(|round| round.luna.switches_per_io()), 2),
            cell(self.median(|round| round.luna.busiest_thread_percent()), 0),
            cell(self.shared_lock_us, 2),
        ];
        format!("| {} | {} |", self.title, cells.join(" | "))
    }

    fn median(&self, figure: fn(&Round) -> f64) -> Option<f64> {
        median(&self.rounds.iter().map(figure).collect::<Vec<_>>())
    }
}

fn cell(value: Option<f64>, decimals: usize) -> String {
    value.filter(|value| value.is_finite()).map_or_else(|| "-".to_owned(), |value| format!("{value:.decimals$}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn sample(ios: u64, cpu_ms: &[u64]) -> serde_json::Result<Sample> {
        let threads: Vec<_> = cpu_ms.iter().map(|ms| json!({"name": "lane", "cpu_ns": ms * 1_000_000, "switches": 50})).collect();
        serde_json::from_value(json!({"ios": ios, "elapsed_ns": 1e9, "threads": threads}))
    }

    #[test]
    fn figures_are_per_io_and_a_missing_one_is_a_dash() -> serde_json::Result<()> {
        let round = Round { bare: sample(1000, &[])?, floor: sample(800, &[8])?, luna: sample(500, &[3, 9])? };
        let row = Row { title: "read", rounds: vec![round], shared_lock_us: None };
        assert_eq!(row.markdown(), "| read | 1000 | 0.80 | 0.50 | 10.0 | 24.0 | 2.40 | 0.20 | 75 | - |");
        Ok(())
    }
}
