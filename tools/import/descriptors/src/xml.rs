//! Parses the XML of an OVF descriptor within fixed limits.

use crate::text::{self, Position};
use roxmltree::{Document, ParsingOptions};

/// The largest descriptor. Those of big appliances have about 500 KiB.
pub const MAX_BYTES: u64 = 16 << 20;
/// The deepest nesting of elements. The parser recurses, so this limit protects the stack.
pub const MAX_DEPTH: usize = 100;
/// The most elements in a descriptor.
pub const MAX_ELEMENTS: usize = 200_000;
/// The most attributes of one element. The parser compares them pairwise, and so it does with namespaces.
const MAX_ATTRIBUTES: usize = 256;
const MAX_NAMESPACES_IN_SCOPE: usize = 64;
/// Markup that contains no elements, with its terminator.
const OPAQUE_MARKUP: [(&str, &str); 3] = [("<!--", "-->"), ("<![CDATA[", "]]>"), ("<?", "?>")];

/// Why a text was not parsed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The text exceeds [`MAX_BYTES`].
    #[error("it is larger than the limit of {} MiB", MAX_BYTES >> 20)]
    TooLarge,
    /// The text exceeds another limit.
    #[error("it exceeds the limit of {limit} {what}")]
    Limit {
        /// The highest number that is accepted.
        limit: usize,
        /// What was counted.
        what: &'static str,
    },
    /// The bytes do not match the encoding.
    #[error(transparent)]
    Encoding(#[from] text::Error),
    /// Part of the text was overwritten with zeros, or it is in UTF-16 without a byte order mark.
    #[error("it is damaged: it contains NUL bytes at {0}")]
    Zeroed(Position),
    /// The parser rejected the text.
    #[error("it is not well-formed XML at {position}: {cause}")]
    Malformed {
        /// Where the parser stopped.
        position: Position,
        /// What it found there.
        cause: String,
    },
}

fn require_at_most(count: usize, limit: usize, what: &'static str) -> Result<(), Error> {
    if count > limit { Err(Error::Limit { limit, what }) } else { Ok(()) }
}

/// Parses `bytes` and passes the document to `read`.
pub(crate) fn parse<T>(bytes: &[u8], read: impl FnOnce(&Document<'_>) -> T) -> Result<T, Error> {
    if bytes.len() as u64 > MAX_BYTES {
        return Err(Error::TooLarge);
    }
    let decoded = text::decode(bytes);
    if let Some(error) = decoded.error {
        return Err(error.into());
    }
    let text = text::without_padding(&decoded.text);
    if let Some((start, _)) = text.split_once('\0') {
        return Err(Error::Zeroed(Position::after(start)));
    }
    check_limits(text)?;
    // Text and comments are nodes too.
    let options = ParsingOptions { nodes_limit: 5 * MAX_ELEMENTS as u32, ..ParsingOptions::default() };
    let document = Document::parse_with_options(text, options).map_err(|error| malformed(&error, text))?;
    Ok(read(&document))
}

/// Words an error of the parser with its line and column. The parser itself has no position for a DTD or a premature end.
fn malformed(error: &roxmltree::Error, text: &str) -> Error {
    use roxmltree::Error::{DtdDetected, NoRootNode, UnclosedRootNode, UnexpectedEndOfStream};
    let position = match error {
        NoRootNode | UnclosedRootNode | UnexpectedEndOfStream => Position::after(text),
        DtdDetected => Position::after(text.split("<!DOCTYPE").next().unwrap_or_default()),
        _ => Position { line: error.pos().row as usize, column: error.pos().col as usize },
    };
    Error::Malformed { position, cause: error.to_string().replace(&format!(" at {}", error.pos()), "") }
}

/// Scans the tags without recursion. Syntax errors are left to the parser, which stops at the first one.
fn check_limits(mut text: &str) -> Result<(), Error> {
    // For each open element, the number of namespaces that are in scope.
    let mut open = Vec::<usize>::new();
    let mut elements = 0;
    while let Some(start) = text.find('<') {
        text = &text[start..];
        if let Some((opening, closing)) = OPAQUE_MARKUP.iter().find(|(opening, _)| text.starts_with(opening)) {
            text = text[opening.len()..].split_once(closing).map_or("", |(_, rest)| rest);
            continue;
        }
        let (tag, rest) = text.split_at(tag_len(text)?);
        text = rest;
        if tag.starts_with("</") {
            open.pop();
            continue;
        }
        elements += 1;
        require_at_most(elements, MAX_ELEMENTS, "elements")?;
        let namespaces = open.last().unwrap_or(&0) + tag.matches("xmlns").count();
        require_at_most(namespaces, MAX_NAMESPACES_IN_SCOPE, "namespace declarations")?;
        if !tag.ends_with("/>") {
            open.push(namespaces);
            require_at_most(open.len(), MAX_DEPTH, "levels of nested elements")?;
        }
    }
    Ok(())
}

/// The length of the tag at the start of `text`. An attribute value may contain `>`.
fn tag_len(text: &str) -> Result<usize, Error> {
    let mut quote = None;
    let mut attributes = 0;
    for (at, byte) in text.bytes().enumerate() {
        match (quote, byte) {
            (None, b'>') => return Ok(at + 1),
            (None, b'"' | b'\'') => {
                quote = Some(byte);
                attributes += 1;
                require_at_most(attributes, MAX_ATTRIBUTES, "attributes per element")?;
            }
            (Some(opening), _) if opening == byte => quote = None,
            _ => {}
        }
    }
    Ok(text.len())
}
