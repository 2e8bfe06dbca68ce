//! The HTML of each view. The server renders everything; `assets/dashboard.js` only fetches the page again and applies the differences.
//!
//! Invariants: all text passes through the escaping of the templates. A state has a word and a shape as well as a color. Nothing has a
//! `style` attribute, which the content security policy forbids, so bars and charts are SVG.

mod charts;
mod events;
mod figures;
mod ha;
mod image;
mod images;
pub(crate) mod layout;
mod overview;
mod protection;
mod topology;
mod widgets;
