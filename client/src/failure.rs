//! Condenses an error and its causes into one line.

use crate::escape::escaped;

/// An error with its causes on one line. The errors of the libraries must be complete in a log, so each names the LUN and repeats its
/// cause. This line contains each part only once.
pub fn one_line(e: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in e.chain().map(|cause| cause.to_string().replace('\n', "; ")) {
        let is_known = |subject: &str| text.split_whitespace().any(|word| word.trim_end_matches([':', ',', ';']) == subject);
        let new = cause.split_once(": ").filter(|(subject, _)| is_known(subject)).map_or(cause.as_str(), |(_, rest)| rest);
        if !text.contains(new) {
            text = if text.is_empty() { new.to_owned() } else { format!("{text}: {new}") };
        }
    }
    escaped(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_repeats_no_part_of_an_error() {
        let error = |parts: &[&'static str]| {
            let (last, outer) = parts.split_last().expect("a cause");
            outer.iter().rev().fold(anyhow::anyhow!(*last), |e, context| e.context(*context))
        };
        for (parts, line) in [
            (&["cannot mount /dev/x on /srv", "/dev/x: is away: refused", "refused"][..], "cannot mount /dev/x on /srv: is away: refused"),
            (&["cannot open it", "no such file"], "cannot open it: no such file"),
            (&["read /a", "/ab: gone"], "read /a: /ab: gone"),
            (&["two\nlines"], "two; lines"),
            (&["cannot read a\r\x1b[2K"], r"cannot read a\r\u{1b}[2K"),
        ] {
            assert_eq!(one_line(&error(parts)), line);
        }
    }
}
