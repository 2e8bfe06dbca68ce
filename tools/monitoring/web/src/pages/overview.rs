//! The overview page.

use super::figures::{self, or_none, percent};
use super::layout::{self, View};
use super::widgets::{age_note, bar, empty, image_link};
use super::{charts, events, ha, protection, topology};
use crate::model::images::Row;
use crate::model::overview::{Capacity, Overview};
use crate::model::query::Query;
use crate::model::summary::Summary;
use luna_client::size::human;
use luna_inventory::disks::human_or_unknown;
use maud::{Html, html};

impl View for Overview<'_> {
    const PATH: &'static str = "overview";
    const TAB: &'static str = "Overview";

    fn content(&self, summary: &Summary<'_>, _: &Query) -> Html {
        let facts = html! {
            (topology::badges(&self.topology))
            @if !self.protection.freshness.stale && !self.protection.states.is_empty() { a.badges href="protection" { (protection::badges(&self.protection)) } }
        };
        html! {
            (layout::verdict(summary, facts))
            .thirds {
                (topology::card(&self.topology))
                section #capacity .card {
                    header { h2 { "Capacity" } }
                    (age_note(&self.images_freshness))
                    @if let Some(figures) = &self.capacity { (capacity(figures)) }
                }
            }
            @if let Some(state) = &self.ha { (ha::card(state)) }
            (charts::all(&self.chart, self.load))
            .thirds {
                (busiest(self))
                (largest(self))
                section #recent .card {
                    header { h2 { "Recent events" } a href="events" { "All events" } }
                    (age_note(&self.events_freshness))
                    (events::brief(&self.events, summary.time_ms))
                }
            }
        }
    }
}

fn capacity(capacity: &Capacity) -> Html {
    let Capacity { total_bytes, used_bytes, snapshot_bytes, free_bytes, retained_bytes, provisioned_bytes, other_bytes } = *capacity;
    let fullness = percent(total_bytes.saturating_sub(free_bytes), total_bytes);
    let provisioned = provisioned_bytes.map(|bytes| format!("{} ({:.0}%)", human(bytes), percent(bytes, total_bytes)));
    html! {
        p.figure { (format!("{fullness:.0}%")) small { " of " (human(total_bytes)) " in use" } }
        (bar(used_bytes, snapshot_bytes.unwrap_or(0), total_bytes))
        dl.amounts {
            dt.swatch.primary { "Used" } dd { (human(used_bytes)) }
            dt.swatch.secondary { "Snapshots" } dd { (or_none(snapshot_bytes.map(human))) }
            dt.swatch { "Free" } dd { (human(free_bytes)) }
            dt title="The sum of the sizes that guests see" { "Provisioned" } dd { (or_none(provisioned)) }
        }
        @if let Some(bytes) = other_bytes.filter(|bytes| *bytes > total_bytes / 20) {
            small { "At least " (human(bytes)) " is not in images, but in metadata or in files under 16 MiB. " }
        }
        @if retained_bytes > 0 { small { "Deleted images occupy " (human(retained_bytes)) " of the free space until it is needed." } }
    }
}

fn busiest(overview: &Overview<'_>) -> Html {
    let most = overview.busiest.first().and_then(Row::rate).unwrap_or_default().iops;
    html! {
        section #busiest .card {
            header { h2 { "Busiest images" } a href="images" { "All by IOPS" } }
            ol.ranking {
                @for row in &overview.busiest {
                    @let load = row.load.unwrap_or_default();
                    li #{ "busy-" (row.image.inode) } {
                        (image_link(row.image.inode, row.image.generation, &row.image.file)) b { (figures::iops(load.total().iops)) " IOPS" }
                        (bar(load.read.iops as u64, load.write.iops as u64, most as u64))
                        small { (row.hosts.join(", ")) } small { (figures::throughput(load.total().bytes_per_s)) }
                    }
                }
            }
            @if overview.busiest.is_empty() {
                p.empty { @if overview.load.is_some() { "No host reports any I/O." } @else { "This host cannot see the I/O now." } }
            }
        }
    }
}

fn largest(overview: &Overview<'_>) -> Html {
    let most = overview.largest.first().map_or(0, |row| row.image.total_bytes());
    html! {
        section #largest .card {
            header { h2 title="Blocks that clones share count for each of them" { "Largest images" } a href="images?sort=total" { "All by space" } }
            (age_note(&overview.images_freshness))
            ol.ranking {
                @for Row { image, .. } in &overview.largest {
                    li #{ "large-" (image.inode) } {
                        (image_link(image.inode, image.generation, &image.file)) b { (human(image.total_bytes())) }
                        (bar(image.live_bytes(), image.snapshots_reclaimable.unwrap_or(0), most))
                        small { @if image.deleted { "deleted, but still open" } @else if image.is_snapshot { "snapshot" } @else { (human(image.size)) " provisioned" } }
                        small { @if image.snapshots > 0 { (human_or_unknown(image.snapshots_reclaimable)) " in snapshots" } }
                    }
                }
            }
            @if overview.largest.is_empty() { (empty(&overview.images_freshness, &Query::default(), "No image holds any data.")) }
        }
    }
}
