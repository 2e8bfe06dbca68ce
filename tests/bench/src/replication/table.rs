//! The Markdown tables of `luna-bench replication`. A row is printed as soon as it is known.

use std::fmt::Display;

use luna_tests::aging::MIB;

use crate::statistics;

pub(super) fn header(title: &str) {
    println!("\n{title}\n\n| measure | figure | goal |\n|---|---|---|");
}

pub(super) fn row(measure: &str, figure: impl Display, goal: &str) {
    println!("| {measure} | {figure} | {goal} |");
}

/// Prints the figure, or the reason why it could not be measured.
pub(super) fn try_row(measure: &str, figure: anyhow::Result<String>, goal: &str) {
    row(measure, figure.unwrap_or_else(|error| format!("not measured: {error:#}").replace(['\n', '|'], " ")), goal);
}

pub(super) fn mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / MIB as f64)
}

/// The median of one figure over all rounds.
pub(super) fn median<T>(rounds: &[T], figure: impl Fn(&T) -> f64) -> f64 {
    statistics::median(&rounds.iter().map(figure).collect::<Vec<_>>()).unwrap_or(f64::NAN)
}
