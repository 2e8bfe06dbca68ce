//! The rows of `luna-bench age`, as Markdown and as JSON.

use std::fmt;

use serde::Serialize;

pub(super) const HEADER: &str = "| measure | Luna | with `noautodefrag` | qcow2 on ext4 | goal |\n|---|---|---|---|---|";

/// What the figures of a row mean, which also determines their precision.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Unit {
    Milliseconds,
    Mib,
    /// A number that is usually above 1.
    Average,
    /// A number that is usually below 1.
    Ratio,
}

/// A figure, or the reason why it could not be measured.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Cell {
    Value(f64),
    Missing(String),
}

impl Cell {
    /// Takes one figure from a measurement that yields several.
    pub(super) fn of<T>(result: &anyhow::Result<T>, figure: impl FnOnce(&T) -> f64) -> Self {
        result.as_ref().map_or_else(Self::missing, |figures| Self::Value(figure(figures)))
    }

    pub(super) fn missing(error: &anyhow::Error) -> Self {
        Self::Missing(format!("{error:#}"))
    }

    fn text(&self, unit: Unit) -> String {
        match (self, unit) {
            (Self::Missing(reason), _) => format!("not measured: {}", reason.replace(['\n', '|'], " ")),
            (Self::Value(value), Unit::Milliseconds) => format!("{value:.0} ms"),
            (Self::Value(value), Unit::Mib) => format!("{value:.1} MiB"),
            (Self::Value(value), Unit::Average) => format!("{value:.1}"),
            (Self::Value(value), Unit::Ratio) => format!("{value:.3}"),
        }
    }
}

impl From<anyhow::Result<f64>> for Cell {
    fn from(result: anyhow::Result<f64>) -> Self {
        Self::of(&result, |value| *value)
    }
}

/// One row. A cell is `None` if the row does not apply to that subject.
#[derive(Serialize)]
pub(super) struct Row {
    key: String,
    title: String,
    unit: Unit,
    goal: &'static str,
    luna: Option<Cell>,
    noautodefrag: Option<Cell>,
    qcow2: Option<Cell>,
}

impl Row {
    pub(super) fn new(key: &str, title: &str, unit: Unit, goal: &'static str) -> Self {
        Self { key: key.to_owned(), title: title.to_owned(), unit, goal, luna: None, noautodefrag: None, qcow2: None }
    }

    pub(super) fn luna(self, cell: Cell) -> Self {
        Self { luna: Some(cell), ..self }
    }

    pub(super) fn noautodefrag(self, cell: Cell) -> Self {
        Self { noautodefrag: Some(cell), ..self }
    }

    pub(super) fn qcow2(self, cell: Cell) -> Self {
        Self { qcow2: Some(cell), ..self }
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cells = [&self.luna, &self.noautodefrag, &self.qcow2].map(|cell| cell.as_ref().map_or_default(|cell| cell.text(self.unit)));
        write!(f, "| {} | {} | {} |", self.title, cells.join(" | "), self.goal)
    }
}
