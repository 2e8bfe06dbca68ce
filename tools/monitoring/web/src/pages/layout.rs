//! The frame of every page: navigation, the health of the volume with its advice, and the footer.

use super::figures::{LocalTime, plural};
use super::widgets::Tone;
use crate::model::query::Query;
use crate::model::summary::Summary;
use luna_client::escape::escaped;
use luna_client::local_time::zone_name;
use luna_health::verdict::{Health, Kind, Problem};
use maud::{DOCTYPE, Html, html};

const TABS: [(&str, &str); 4] = [("Overview", "./"), ("Images", "images"), ("Events", "events"), ("Protection", "protection")];

/// A model that has a page.
pub(crate) trait View {
    /// The last part of its URL.
    const PATH: &'static str;
    /// The tab to which it belongs.
    const TAB: &'static str;

    fn content(&self, summary: &Summary<'_>, query: &Query) -> Html;
}

pub(crate) fn document<V: View>(view: &V, summary: &Summary<'_>, query: &Query) -> Html {
    let now = LocalTime::of(Some(summary.time_ms.cast_unsigned()));
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (word(summary)) " · " (summary.volume) " · " (V::TAB) " · Luna" }
                link rel="icon" href="icon.svg";
                link rel="stylesheet" href="dashboard.css";
                script src="dashboard.js" {}
                noscript { meta http-equiv="refresh" content="10"; }
            }
            body {
                a.skip href="#content" { "Skip to the content" }
                p #connection role="alert" hidden {}
                #page {
                    (top_bar(summary, V::TAB))
                    main #content { (view.content(summary, query)) }
                    footer {
                        span { (summary.dir) @if let Some(host) = &summary.host { " on " (host) } }
                        span { "Updated at " (now.clock) " " (zone_name()) }
                        a href={ "api/" (V::PATH) (query.link().trim_end_matches('?')) } { "JSON" }
                    }
                }
            }
        }
    }
}

fn top_bar(summary: &Summary<'_>, current_tab: &str) -> Html {
    html! {
        header.top {
            a.brand href="./" { img src="icon.svg" alt="" width="24" height="24"; b { "Luna" } span { (summary.volume) } }
            nav aria-label="Views" {
                @for (tab, link) in TABS { a href=(link) aria-current=[(tab == current_tab).then_some("page")] { (tab) } }
            }
            span #health role="status" { (tone(summary).badge(&word(summary))) }
            button #theme type="button" title="Switch between light and dark" aria-label="Switch between light and dark" {
                svg.icon viewBox="0 0 16 16" aria-hidden="true" { circle cx="8" cy="8" r="6" {} path d="M8 2a6 6 0 0 1 0 12z" fill="currentColor" {} }
            }
        }
    }
}

/// What has failed without harming the volume.
fn casualties(summary: &Summary<'_>) -> Option<String> {
    [(summary.hosts_down, "host"), (summary.paths_down, "path")]
        .into_iter()
        .find(|(count, _)| *count > 0)
        .map(|(count, noun)| plural(count, noun))
}

fn is_paused(summary: &Summary<'_>) -> bool {
    summary.problems.iter().any(|problem| matches!(problem.kind, Kind::LunAway | Kind::WriteProtected))
}

fn word(summary: &Summary<'_>) -> String {
    match (summary.health, casualties(summary)) {
        (None, _) => "UNKNOWN".into(),
        (Some(Health::Ok), Some(down)) => format!("OK, {down} down"),
        (Some(health), _) => health.to_string(),
    }
}

fn tone(summary: &Summary<'_>) -> Tone {
    match summary.health {
        Some(Health::Ok) if casualties(summary).is_some() => Tone::Warning,
        Some(Health::Degraded) if is_paused(summary) => Tone::Bad,
        Some(Health::Ok) => Tone::Good,
        Some(Health::Recovering) => Tone::Busy,
        Some(Health::Degraded) => Tone::Warning,
        Some(Health::Stopped) => Tone::Bad,
        None => Tone::Neutral,
    }
}

/// The verdict, and each problem with its advice. `facts` stand beside the verdict.
pub(super) fn verdict(summary: &Summary<'_>, facts: Html) -> Html {
    let host = summary.host.as_deref().unwrap_or("this host");
    let headline = match summary.health {
        Some(Health::Ok) => {
            &casualties(summary).map_or("The volume is healthy".into(), |down| format!("The volume works, with {down} down"))
        }
        Some(Health::Recovering) => "A failed host is being recovered",
        Some(Health::Degraded) if is_paused(summary) => &format!("I/O is paused on {host}"),
        Some(Health::Degraded) => "The volume needs attention",
        Some(Health::Stopped) => &format!("The volume cannot be used on {host}"),
        None => "The health is not known yet",
    };
    html! {
        section #verdict .card.(tone(summary).class()) {
            header { h1 { (tone(summary).icon()) (headline) } .badges { (facts) } }
            @if let Some(why) = &summary.unknown { p.problem { (escaped(why)) } }
            @for one in summary.problems { (problem(one)) }
        }
    }
}

fn problem(problem: &Problem) -> Html {
    html! {
        dl.problem {
            dt { @if problem.health == Health::Ok { "Note" } @else { "Problem" } }
            dd { strong { (escaped(&problem.why)) } }
            dt { "What to do" }
            dd {
                @if problem.kind == Kind::Missing { p { "Its VMs have lost their disks. Make sure that they are stopped there, then start them on another host. " a href="events" { "Show the failure" } } }
                (escaped(&problem.action))
                small { "Explanation: " code { "luna help " (problem.kind.name()) } }
            }
        }
    }
}

/// The worst problem in one line, for the other views.
pub(super) fn alert(summary: &Summary<'_>) -> Html {
    let worst = summary.unknown.as_ref().or(summary.problems.first().map(|problem| &problem.why));
    html! {
        @if let Some(why) = worst.filter(|_| summary.health != Some(Health::Ok)) {
            p #alert .card.(tone(summary).class()) { (tone(summary).icon()) span { (escaped(why)) } a href="./" { "Details" } }
        }
    }
}
