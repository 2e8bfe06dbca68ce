//! The page on the protection of VMs.

use super::figures::{NONE, plural};
use super::layout::{self, View};
use super::widgets::{Tone, age_note, empty, pager, search_heading, table};
use crate::model::protection::{Protection, Tally};
use crate::model::query::Query;
use crate::model::summary::Summary;
use luna_client::duration::approximate;
use luna_client::escape::escaped;
use luna_client::paste;
use luna_health::replication::rows;
use luna_health::replication::sets::Set;
use luna_inventory::jobs::JobKind;
use luna_protect::report::{JobReport, State, VmReport};
use maud::{Html, html};

impl View for Protection<'_> {
    const PATH: &'static str = "protection";
    const TAB: &'static str = "Protection";

    fn content(&self, summary: &Summary<'_>, query: &Query) -> Html {
        let freshness = &self.tally.freshness;
        let reading_age = freshness.age_seconds.unwrap_or(0);
        let headings = |titles: &[&str]| html! { @for title in titles { th { (title) } } };
        html! {
            (layout::alert(summary))
            section #vms .card {
                (search_heading("Protection", "Search by VM or state", query))
                (age_note(freshness))
                @if freshness.age_seconds.is_some() { .badges.lead { (badges(&self.tally)) span.muted { (service(self, &summary.dir)) } } }
                @for error in &self.errors { p.lead { (Tone::Bad.badge("Error")) " " (escaped(error)) } }
                @if self.vms.total == 0 {
                    (empty(freshness, query, "There are no VMs on this volume."))
                } @else {
                    @let titles = ["VM", "State", "Last snapshot", "Last backup", "Last recovery point", "Details"];
                    (table("VMs", headings(&titles), self.vms.items.iter().map(|one| vm(one, reading_age))))
                }
                (pager(&self.vms, "VM", query))
            }
            @if self.other_jobs.total > 0 {
                section #jobs .card {
                    header { h2 { "Jobs outside a policy" } }
                    (age_note(freshness))
                    @let titles = ["Source", "State", "Job", "Last copy", "Details"];
                    (table("Jobs", headings(&titles), self.other_jobs.items.iter().map(|one| job(one, reading_age))))
                    (pager(&self.other_jobs, "job", query))
                }
            }
            @if self.replication_sets.total > 0 {
                section #sets .card {
                    header { h2 { "Replication sets" } }
                    (age_note(freshness))
                    (table("Replication sets", headings(&["Set", "State", "Details"]), self.replication_sets.items.iter().copied().map(set)))
                    (pager(&self.replication_sets, "set", query))
                }
            }
        }
    }
}

fn service(protection: &Protection<'_>, dir: &str) -> Html {
    html! {
        @if !protection.has_policy {
            "There is no policy yet. To set one, run: " code { "luna protect " (paste::word(dir)) " --snapshots hourly=24,daily=7" }
        } @else if protection.service_hosts.is_empty() {
            "No host runs the service. On every host, run: " code { "systemctl enable --now luna-protect" }
        } @else {
            "The service runs on " (protection.service_hosts.iter().map(escaped).collect::<Vec<_>>().join(", ")) "."
        }
    }
}

pub(super) fn badges(tally: &Tally) -> Html {
    let phrase = |state: State| if state == State::Unmanaged { "without a protection policy" } else { state.name() };
    html! { @for (state, count) in &tally.states { (tone(*state).badge(&format!("{} {}", plural(*count, "VM"), phrase(*state)))) } }
}

fn tone(state: State) -> Tone {
    match state {
        State::Unprotected | State::Removed => Tone::Bad,
        State::Unmanaged => Tone::Warning,
        State::Pending => Tone::Busy,
        State::Protected => Tone::Good,
        State::Standby | State::Excluded => Tone::Neutral,
    }
}

fn name(relative: &str) -> String {
    escaped(luna_inventory::vms::selection::listed_source(relative))
}

fn last_copy(job: &JobReport, reading_age: u64) -> Html {
    let text = job.age_seconds.map_or_else(|| "none yet".into(), |age| format!("{} ago", approximate(age + reading_age)));
    html! { @if job.problems.is_empty() { (text) } @else { (Tone::Warning.badge(&text)) } }
}

fn vm(vm: &VmReport, reading_age: u64) -> Html {
    html! {
        tr {
            td { span.name { (name(&vm.vm)) } }
            td { (tone(vm.state).badge(vm.state.name())) }
            @for kind in JobKind::ALL {
                td { @if let Some(job) = vm.jobs.iter().find(|report| report.job.kind == kind) { (last_copy(job, reading_age)) } @else { span.muted { (NONE) } } }
            }
            td.prose {
                @if vm.state == State::Unmanaged { "no policy covers it" }
                @if vm.lacks_definition() { p.muted { "no definition is known, so its directory counts as the VM" } }
                @for remark in vm.reasons.iter().chain(&vm.notes) { p { (escaped(remark)) } }
            }
        }
    }
}

fn attention(is_needed: bool) -> Html {
    if is_needed { Tone::Bad.badge("needs attention") } else { Tone::Good.badge("OK") }
}

fn job(report: &JobReport, reading_age: u64) -> Html {
    html! {
        tr {
            td { span.name { (name(&report.job.source)) } }
            td { (attention(!report.problems.is_empty())) }
            td { (report.job.kind.name()) ": " (escaped(&report.job.target)) }
            td { (last_copy(report, reading_age)) }
            td.prose { @for problem in &report.problems { p { (escaped(problem)) } } }
        }
    }
}

fn set(set: &Set) -> Html {
    html! {
        tr {
            td { span.name { (set.name) } }
            td { @if set.health().is_some() { (attention(set.needs_attention())) } @else { (NONE) } }
            td.prose { (escaped(rows::details(set))) }
        }
    }
}
