//! The timeline of events.

use super::figures::{LocalTime, or_none};
use super::layout::{self, View};
use super::widgets::{Tone, age_note, empty, pager, search_heading};
use crate::model::events::{Entry, Events};
use crate::model::query::Query;
use crate::model::summary::Summary;
use luna_client::duration::approximate;
use luna_client::local_time::{is_in_future, zone_name};
use maud::{Html, html};

impl View for Events<'_> {
    const PATH: &'static str = "events";
    const TAB: &'static str = "Events";

    fn content(&self, summary: &Summary<'_>, query: &Query) -> Html {
        let date = |entry: &Entry<'_>| LocalTime::of(entry.time_ms).date;
        html! {
            (layout::alert(summary))
            section #events .card {
                (search_heading("Events", "Search the events", query))
                (age_note(&self.freshness))
                @for day in self.events.items.chunk_by(|one, next| date(one) == date(next)) {
                    h2.day { (date(&day[0])) small { " " (zone_name()) } }
                    ol.timeline { @for one in day { (entry(one, summary.time_ms)) } }
                }
                @if self.events.total == 0 { (empty(&self.freshness, query, "There are no events.")) }
                (pager(&self.events, "event", query))
            }
        }
    }
}

fn entry(entry: &Entry<'_>, now_ms: i64) -> Html {
    let time = LocalTime::of(entry.time_ms);
    html! {
        li.trouble[entry.is_trouble] {
            time { (time.clock) }
            (icon(entry))
            div {
                p { (entry.text) }
                @if !entry.steps.is_empty() {
                    ol.tree.story {
                        @for step in &entry.steps {
                            @let then = LocalTime::of(step.time_ms);
                            li { p { time { @if then.date != time.date { (then.date) " " } (then.clock) } span { (step.text) } } }
                        }
                    }
                }
            }
            small { (age(entry, now_ms)) }
        }
    }
}

/// The list on the overview.
pub(super) fn brief(entries: &[Entry<'_>], now_ms: i64) -> Html {
    html! { ol.timeline.brief { @for entry in entries { li.trouble[entry.is_trouble] { (icon(entry)) div { p { (entry.text) } small { (age(entry, now_ms)) } } } } } }
}

fn icon(entry: &Entry<'_>) -> Html {
    if entry.is_trouble { Tone::Warning } else { Tone::Neutral }.icon()
}

fn age(entry: &Entry<'_>, now_ms: i64) -> String {
    let time_ms = entry.time_ms.and_then(|ms| i64::try_from(ms).ok()).filter(|ms| !is_in_future(*ms, now_ms));
    or_none(time_ms.map(|ms| format!("{} ago", approximate((now_ms - ms).max(0).cast_unsigned() / 1000))))
}
