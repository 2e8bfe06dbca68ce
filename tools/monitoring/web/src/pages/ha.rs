//! The card about high availability on the overview page.

use super::widgets::{Tone, age_note, table};
use crate::model::overview::HighAvailability;
use luna_client::escape::escaped;
use luna_ha::report::Vm;
use maud::{Html, html};

pub(super) fn card(ha: &HighAvailability<'_>) -> Html {
    let tone = |is_good| match is_good {
        _ if ha.freshness.stale => Tone::Neutral,
        true => Tone::Good,
        false => Tone::Bad,
    };
    let row = |vm: &&Vm| html! { tr { td { (escaped(&vm.name)) } td { (escaped(vm.host.as_deref().unwrap_or("-"))) } td { (escaped(&vm.text)) } } };
    html! {
        section #ha .card {
            header { h2 { "High availability" } }
            (age_note(&ha.freshness))
            .badges.lead { (tone(!ha.needs_attention).badge(&format!("VMs: {}", ha.summary))) span.muted { "The reserve is " (escaped(&ha.reserve)) "." } }
            @if !ha.notable_vms.is_empty() {
                (table("VMs that are down, not covered or restarted", html! { th { "VM" } th { "Host" } th { "State" } }, ha.notable_vms.iter().map(row)))
            }
        }
    }
}
