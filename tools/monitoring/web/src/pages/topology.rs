//! The diagram of hosts, paths and LUNs. It consists of lists that the style sheet connects, so it suits any width and a screen reader.

use super::figures::{self, plural};
use super::widgets::{Tone, age_note};
use crate::model::topology::{Availability, Host, Lun, Presence, Topology};
use luna_client::escape::escaped;
use luna_client::size::human;
use maud::{Html, html};

/// If a host has more paths, only the failed ones are drawn one by one.
const MAX_DRAWN_PATHS: usize = 4;

pub(super) fn card(topology: &Topology<'_>) -> Html {
    html! {
        section #topology .card {
            header { h2 { "Hosts, paths and LUNs" } @if let Some(method) = topology.fencing { small { "Fencing: " (method) } } }
            (age_note(&topology.freshness))
            .diagram hidden[topology.hosts.is_empty()] {
                ul.hosts aria-label="Hosts" tabindex="0" { @for one in &topology.hosts { (host(one, topology.luns.len() > 1)) } }
                ul.luns aria-label="LUNs" { @for one in &topology.luns { (lun(one)) } }
            }
        }
    }
}

/// What the diagram amounts to.
pub(super) fn badges(topology: &Topology<'_>) -> Html {
    let hosts = &topology.hosts;
    let online = hosts.iter().filter(|host| matches!(host.state, Presence::Online | Presence::NoNetwork)).count();
    let tone = if online == hosts.len() { Tone::Good } else { Tone::Warning };
    let failed_paths: usize = hosts.iter().map(Host::failed_paths).sum();
    html! {
        @if !topology.freshness.stale {
            @if hosts.iter().all(|host| host.state != Presence::Unknown) { (tone.badge(&format!("{online} of {} online", plural(hosts.len(), "host")))) }
            @if failed_paths > 0 { (Tone::Bad.badge(&format!("{} down", plural(failed_paths, "path")))) }
            @if let Some(host) = topology.frozen_by { (Tone::Busy.badge(&format!("Frozen by {}", escaped(host)))) }
            @if let Some(permille) = topology.moved_permille { (Tone::Busy.badge(&format!("LUN migration {}% done", permille / 10))) }
        }
    }
}

fn host(host: &Host<'_>, has_several_luns: bool) -> Html {
    let (tone, state, connection) = match host.state {
        Presence::Online => (Tone::Good, "Online", path(Tone::Good, "connected")),
        Presence::NoNetwork => (Tone::Warning, "No network", path(Tone::Good, "connected")),
        Presence::Silent => (Tone::Warning, "Silent", path(Tone::Warning, "no heartbeat")),
        Presence::Paused => (Tone::Bad, "I/O paused", path(Tone::Bad, "no reply")),
        Presence::Evicted => (Tone::Bad, "Failed", path(Tone::Bad, "not fenced yet")),
        Presence::Fenced => (Tone::Busy, "Recovering", path(Tone::Bad, "fenced")),
        Presence::Missing => (Tone::Warning, "Offline", path(Tone::Neutral, "not mounted")),
        Presence::Unknown => (Tone::Neutral, "Unknown", path(Tone::Neutral, "unknown")),
    };
    // The kernel notices a dead path later than the heartbeats do.
    let working = if host.state == Presence::Online { host.paths.len() - host.failed_paths() } else { 0 };
    let draws_all = working > 0 && host.paths.len() <= MAX_DRAWN_PATHS;
    html! {
        li {
            .node title=[host.version.map(|version| format!("Luna {}", escaped(version)))] {
                p { b { (host.name) } (tone.badge(state)) }
                small {
                    @if let Some(load) = host.load { span { (plural(host.open_images, "image")) } span { (figures::iops(load.total().iops)) " IOPS" } }
                    @if host.state == Presence::Missing { span { "has not returned" } }
                    @if host.is_this_host { span { "this host" } }
                }
            }
            ul.paths aria-label="Paths" {
                @for one in host.paths.iter().filter(|one| draws_all || one.failure.is_some()) {
                    @let target = if has_several_luns { format!(" to LUN {}", one.lun) } else { String::new() };
                    @let tone = if one.failure.is_some() { Tone::Bad } else { Tone::Good };
                    (path(tone, &format!("{}{target}: {}", one.name, one.failure.as_deref().unwrap_or("up"))))
                }
                @if working == 0 { (connection) } @else if !draws_all { (path(Tone::Good, &format!("{} up", plural(working, "path")))) }
            }
        }
    }
}

fn path(tone: Tone, label: &str) -> Html {
    html! { li.(tone.class()) { (tone.icon()) (escaped(label)) } }
}

fn lun(lun: &Lun) -> Html {
    let state = match lun.state {
        Availability::Online => Tone::Good.badge("Online"),
        Availability::Unreachable => Tone::Bad.badge("Unreachable"),
        Availability::Full => Tone::Bad.badge("Out of space"),
        Availability::BeingAdded => Tone::Busy.badge("Being added"),
        Availability::BeingEmptied => Tone::Busy.badge("Being emptied"),
        Availability::Unknown => Tone::Neutral.badge("Unknown"),
    };
    html! { li { .node { p { b { "LUN " (lun.number) } (state) } small { (human(lun.bytes)) } small { (lun.address) } } } }
}
