//! Parses the XML of an OVF descriptor within fixed limits.
//!
//! Descriptors are often edited by hand or by scripts. Faults that leave their meaning clear are therefore repaired before parsing.

use crate::text;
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
const MAX_UNDECLARED_PREFIXES: usize = 16;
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
    /// Part of the text was overwritten with zeros.
    #[error("it is damaged: it contains NUL bytes")]
    Zeroed,
    /// The parser rejected the text.
    #[error("it is not well-formed XML: {0}")]
    Malformed(roxmltree::Error),
}

fn require_at_most(count: usize, limit: usize, what: &'static str) -> Result<(), Error> {
    if count > limit { Err(Error::Limit { limit, what }) } else { Ok(()) }
}

/// Parses `bytes` and passes the document to `read`. The document has an extra root element, which declares any namespace prefixes that the
/// text forgot to declare.
pub(crate) fn parse<T>(bytes: &[u8], read: impl FnOnce(&Document<'_>) -> T) -> Result<T, Error> {
    if bytes.len() as u64 > MAX_BYTES {
        return Err(Error::TooLarge);
    }
    let text = text::decode(bytes);
    if text.contains('\0') {
        return Err(Error::Zeroed);
    }
    let text = escape_ampersands(&text.replace(|c: char| c.is_ascii_control() && !matches!(c, '\t' | '\n' | '\r'), " "));
    let after_declaration = text.trim_start().strip_prefix("<?xml").and_then(|rest| rest.split_once("?>"));
    let body = after_declaration.map_or(&*text, |(_, body)| body);
    check_limits(body)?;
    let mut declarations = String::new();
    for _ in 0..=MAX_UNDECLARED_PREFIXES {
        let wrapped = format!("<document{declarations}>{body}</document>");
        // Text and comments are nodes too.
        let options = ParsingOptions { nodes_limit: 5 * MAX_ELEMENTS as u32, ..ParsingOptions::default() };
        match Document::parse_with_options(&wrapped, options) {
            Ok(document) => return Ok(read(&document)),
            Err(roxmltree::Error::UnknownNamespace(prefix, _)) => declarations += &format!(" xmlns:{prefix}='urn:undeclared:{prefix}'"),
            Err(error) => return Err(Error::Malformed(error)),
        };
    }
    Err(Error::Limit { limit: MAX_UNDECLARED_PREFIXES, what: "undeclared namespace prefixes" })
}

/// Escapes each ampersand that does not start a reference, as in `R&D`.
fn escape_ampersands(text: &str) -> String {
    let mut parts = text.split('&');
    let mut escaped = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let is_reference = ["amp;", "lt;", "gt;", "quot;", "apos;", "#"].iter().any(|name| part.starts_with(name));
        escaped += if is_reference { "&" } else { "&amp;" };
        escaped += part;
    }
    escaped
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
