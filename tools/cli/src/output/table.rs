//! The tables that commands print.
//!
//! Invariant: a cell is never cut, and the last column is not padded. It usually holds a path, which scripts take to the end of the line.

use unicode_width::UnicodeWidthStr;

/// The heading and the layout of a column.
#[derive(Clone, Copy)]
pub struct Column {
    title: &'static str,
    /// `None`: as wide as its widest cell.
    width: Option<usize>,
    is_right_aligned: bool,
    gap_before: &'static str,
}

/// Text in a fixed width. A longer cell shifts the rest of its row.
pub const fn left(title: &'static str, width: usize) -> Column {
    Column { width: Some(width), ..fitted(title) }
}

/// A number in a fixed width.
pub const fn right(title: &'static str, width: usize) -> Column {
    Column { is_right_aligned: true, ..left(title, width) }
}

/// Text of any length.
pub const fn fitted(title: &'static str) -> Column {
    Column { title, width: None, is_right_aligned: false, gap_before: "  " }
}

impl Column {
    /// Follows the previous column after one space instead of two.
    pub const fn tight(self) -> Self {
        Self { gap_before: " ", ..self }
    }
}

/// The heading and one line per row. The cells must already be escaped.
pub fn render<const N: usize>(columns: [Column; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let rows: Vec<[String; N]> = std::iter::once(columns.map(|column| column.title.to_owned())).chain(rows).collect();
    let widest = |index: usize| rows.iter().map(|row| row[index].width()).max().unwrap_or(0);
    let widths: [usize; N] = std::array::from_fn(|index| columns[index].width.unwrap_or_else(|| widest(index)));
    let mut text = String::new();
    for row in &rows {
        for (index, (column, cell)) in columns.iter().zip(row).enumerate() {
            let gap = if index == 0 { "" } else { column.gap_before };
            let width = if index + 1 == N { 0 } else { widths[index] };
            let padding = padding(cell, width);
            text.extend(if column.is_right_aligned { [gap, &padding, cell] } else { [gap, cell, &padding] });
        }
        text.push('\n');
    }
    text
}

/// The spaces that fill `cell` to `width` columns of a terminal. `format!` counts characters instead, but Chinese ones take two columns.
pub fn padding(cell: &str, width: usize) -> String {
    " ".repeat(width.saturating_sub(cell.width()))
}

/// Prints [`render`].
pub fn print<const N: usize>(columns: [Column; N], rows: impl IntoIterator<Item = [String; N]>) {
    print!("{}", render(columns, rows));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_aligned_but_never_cut() {
        let rows = [["Büro1", "7", "a"], ["b", "1234", "long name"]].map(|row| row.map(String::from));
        let text = render([fitted("HOST"), right("N", 3).tight(), fitted("FILE")], rows);
        assert_eq!(text, "HOST    N  FILE\nBüro1   7  a\nb     1234  long name\n");
    }

    #[test]
    fn cells_are_measured_in_columns() {
        let rows = [["服务器", "a"], ["Bu\u{308}ro", "b"]].map(|row| row.map(String::from));
        assert_eq!(render([fitted("VM"), fitted("FILE")], rows), "VM      FILE\n服务器  a\nBu\u{308}ro    b\n");
    }
}
