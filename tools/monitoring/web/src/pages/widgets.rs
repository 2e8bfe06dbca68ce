//! The elements that several pages share.

use super::figures::{percent, plural};
use crate::model::query::{Paged, Query};
use crate::observations::Freshness;
use luna_client::duration::approximate;
use luna_client::escape::escaped;
use maud::{Html, html};

/// Data that is older than this shows its age, even if it is not stale.
const MAX_UNMARKED_AGE_SECONDS: u64 = 45;
/// Data gets this old merely because nobody has been watching.
const MAX_ROUTINE_AGE_SECONDS: u64 = 360;

/// How a state looks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tone {
    Good,
    Busy,
    Warning,
    Bad,
    Neutral,
}

impl Tone {
    pub(super) fn class(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Busy => "busy",
            Self::Warning => "warning",
            Self::Bad => "bad",
            Self::Neutral => "neutral",
        }
    }

    pub(super) fn icon(self) -> Html {
        let shape = match self {
            Self::Good => "M3 8.5l3.5 3.5 6.5-7.5",
            Self::Busy => "M13.5 8a5.5 5.5 0 1 1-1.8-4.1M12.5 1.5v3h-3",
            Self::Warning => "M8 2l6.5 11.5h-13zM8 6.5v2.5M8 11.3v.1",
            Self::Bad => "M4 4l8 8M12 4l-8 8",
            Self::Neutral => "M8 4.5a3.5 3.5 0 1 0 .01 0",
        };
        html! { svg.icon.(self.class()) viewBox="0 0 16 16" aria-hidden="true" { path d=(shape) {} } }
    }

    pub(super) fn badge(self, text: &str) -> Html {
        html! { span.badge.(self.class()) { (self.icon()) (text) } }
    }
}

/// Says how old data is and why, unless it is current.
pub(super) fn age_note(freshness: &Freshness) -> Html {
    let reason = freshness.reason.as_ref().map(escaped);
    html! {
        @match (freshness.age_seconds, reason) {
            (None, None) => p.age { (Tone::Busy.badge("Loading")) " Reading the volume for the first time." },
            (None, Some(reason)) => p.age.stale { (Tone::Warning.badge("Unavailable")) " Not read yet: " (reason) "." },
            (Some(age @ ..MAX_ROUTINE_AGE_SECONDS), None) if freshness.stale => p.age { (Tone::Busy.badge("Updating")) " From " (approximate(age)) " ago." },
            (Some(age), reason) if freshness.stale => p.age.stale {
                (Tone::Warning.badge("Stale")) " From " (approximate(age)) " ago: " (reason.as_deref().unwrap_or("a new reading is in progress")) "."
            },
            (Some(age), _) => p.age hidden[age <= MAX_UNMARKED_AGE_SECONDS] { "Read " (approximate(age)) " ago." },
        }
    }
}

/// Stands for an empty list. One that has never been read is not known to be empty.
pub(super) fn empty(freshness: &Freshness, query: &Query, text: &str) -> Html {
    html! {
        @if freshness.age_seconds.is_some() {
            p.empty { @if query.search.trim().is_empty() { (text) } @else { "Nothing matches this search." } }
        }
    }
}

/// A bar with two parts. The figures always stand beside it.
pub(super) fn bar(first: u64, second: u64, whole: u64) -> Html {
    let width = |part| format!("{:.2}%", percent(part, whole));
    html! {
        svg.bar aria-hidden="true" {
            rect.primary height="100%" width=(width(first)) {}
            rect.secondary height="100%" x=(width(first)) width=(width(second)) {}
        }
    }
}

pub(super) fn image_link(inode: u64, generation: Option<u64>, file: &str) -> Html {
    html! { a.name href={ "image" (Query { inode: Some(inode), generation, ..Query::default() }.link()) } { (file) } }
}

pub(super) fn search_heading(title: &str, hint: &str, query: &Query) -> Html {
    html! {
        header {
            h1 { (title) }
            form role="search" { input #search type="search" name="search" value=(query.search) placeholder=(hint) aria-label=(hint) autocomplete="off"; }
        }
    }
}

pub(super) fn pager<T>(list: &Paged<T>, noun: &str, query: &Query) -> Html {
    let link = |page| Query { page: Some(page), ..query.clone() }.link();
    html! {
        @if list.total > 0 {
            nav.pager aria-label={ "Pages of " (noun) "s" } {
                span { (plural(list.total, noun)) @if list.pages > 1 { ", page " (list.page) " of " (list.pages) } }
                @if list.page > 1 { a.button rel="prev" href=(link(list.page - 1)) { "Previous" } }
                @if list.page < list.pages { a.button rel="next" href=(link(list.page + 1)) { "Next" } }
            }
        }
    }
}

/// A table that scrolls sideways on a narrow screen, by keyboard too.
pub(super) fn table(label: &str, headings: Html, rows: impl Iterator<Item = Html>) -> Html {
    html! {
        .scroller role="region" aria-label=(label) tabindex="0" {
            table { thead { tr { (headings) } } tbody { @for row in rows { (row) } } }
        }
    }
}
