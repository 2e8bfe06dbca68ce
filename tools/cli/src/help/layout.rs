//! Breaks the texts of the help into lines.

use crate::output::at_spaces;

/// The `max_term_width` of the command line, beyond which clap would break the lines again, without their indentation.
const WIDTH: usize = 100;
/// Where the text of a definition begins.
const DEFINITION_COLUMN: usize = 21;

/// Appends `text` to `lead`, and indents its further lines by `indent` columns. The result ends with a line break.
pub fn paragraph(lead: &str, indent: usize, text: &str) -> String {
    textwrap::fill(text, at_spaces(WIDTH - 1).initial_indent(lead).subsequent_indent(&" ".repeat(indent))) + "\n"
}

/// Terms with their explanations, in two columns. A long term gets a line of its own.
pub fn definitions<'t>(entries: impl IntoIterator<Item = (impl AsRef<str>, &'t str)>) -> String {
    let mut lines = String::new();
    for (term, text) in entries {
        let mut lead = format!("  {} ", term.as_ref());
        if lead.len() > DEFINITION_COLUMN {
            lines.extend([lead.trim_end(), "\n"]);
            lead.clear();
        }
        lines += &paragraph(&format!("{lead:DEFINITION_COLUMN$}"), DEFINITION_COLUMN, text);
    }
    lines
}
