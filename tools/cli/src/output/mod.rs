//! What the commands share to present their results: JSON, errors, tables and progress bars.

pub mod created;
pub mod table;
pub mod terminal;

use luna_client::escape::json_line;
use luna_client::failure::one_line;
use serde::Serialize;

/// Prints [`json_line`].
pub fn print_json(value: &impl Serialize) {
    println!("{}", json_line(value));
}

/// Prints an error as one line on stderr. Returns the exit code.
pub fn finish(result: anyhow::Result<()>) -> u8 {
    match result {
        Ok(()) if luna_client::progress::has_fallen_short() => {
            eprintln!("luna: the command has done only a part of its work; see the warnings above");
            1
        }
        Ok(()) => 0,
        Err(e) => {
            eprintln!("luna: {}", one_line(&e));
            1
        }
    }
}

/// Breaks lines only at spaces, so that options and paths can be copied.
pub fn at_spaces<'a>(width: usize) -> textwrap::Options<'a> {
    textwrap::Options::new(width).break_words(false).word_splitter(textwrap::WordSplitter::NoHyphenation)
}
