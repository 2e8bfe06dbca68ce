//! The table of all images.

use super::figures::{self, NONE, count, or_none};
use super::layout::{self, View};
use super::widgets::{Tone, age_note, empty, image_link, pager, search_heading, table};
use crate::model::images::{Images, Row};
use crate::model::query::{Column, Order, Query};
use crate::model::summary::Summary;
use luna_client::qos::{self, Limit};
use luna_client::size::human;
use luna_inventory::disks::human_or_unknown;
use maud::{Html, html};

/// Each column with its title and an explanation.
pub(super) const COLUMNS: [(Column, &str, &str); 12] = [
    (Column::Name, "Image", "The path below the mount point"),
    (Column::Host, "Host", "The hosts that have the image open"),
    (Column::Iops, "IOPS", "Reads and writes during the last two seconds"),
    (Column::Throughput, "Throughput", "Reads and writes during the last two seconds"),
    (Column::Latency, "Latency", "The average time of a read or write"),
    (Column::Size, "Size", "The size that the guest sees"),
    (Column::Used, "Used", "Allocated space, including blocks shared with snapshots and clones"),
    (Column::Snapshots, "Snapshots", "Their number, and the space that deleting all of them frees"),
    (Column::Total, "Total", "The used space, and the space that only its snapshots hold"),
    (Column::Limit, "Limit", "Set with luna limit"),
    (Column::Attached, "Attached", "Whether luna attach has made it a block device"),
    (Column::Fragmentation, "Fragmentation", "LUN requests to read 1 MiB in sequence; 1 is contiguous"),
];

impl View for Images<'_> {
    const PATH: &'static str = "images";
    const TAB: &'static str = "Images";

    fn content(&self, summary: &Summary<'_>, query: &Query) -> Html {
        html! {
            (layout::alert(summary))
            section #images .card {
                (search_heading("Images", "Search by name, snapshot or host", query))
                (age_note(&self.freshness))
                @if self.images.total == 0 {
                    (empty(&self.freshness, query, "There are no images of 16 MiB or more."))
                } @else {
                    (table("Images", headings(query), self.images.items.iter().map(|row| table_row(row, query.column()))))
                }
                (pager(&self.images, "image", query))
            }
        }
    }
}

fn table_row(row: &Row<'_>, sorted_by: Column) -> Html {
    html! {
        tr #{ "image-" (row.image.inode) } {
            @for (column, ..) in COLUMNS {
                td.number[is_figure(column)] {
                    (cell(row, column))
                    // On a phone, that column may be out of sight.
                    @for (_, title, _) in COLUMNS.iter().filter(|(other, ..)| column == Column::Name && *other == sorted_by && is_figure(sorted_by)) {
                        small.narrow { (title) ": " (cell(row, sorted_by)) }
                    }
                }
            }
        }
    }
}

fn is_figure(column: Column) -> bool {
    !matches!(column, Column::Name | Column::Host)
}

fn headings(query: &Query) -> Html {
    let (direction, reversed) = if query.is_ascending() { ("ascending", Order::Descending) } else { ("descending", Order::Ascending) };
    html! {
        @for (column, title, explanation) in COLUMNS {
            @let is_current = column == query.column();
            @let sorted = Query { sort: Some(column), order: is_current.then_some(reversed), page: None, ..query.clone() };
            th.number[is_figure(column)] aria-sort=[is_current.then_some(direction)] { a href=(sorted.link()) title=(explanation) { (title) } }
        }
    }
}

pub(super) fn tags(row: &Row<'_>) -> Html {
    html! {
        @if let Some(claim) = &row.image.claim { " " (Tone::Neutral.badge(&format!("Claim {claim}"))) }
        @if row.image.deleted { " " (Tone::Warning.badge("Deleted, still open")) }
        @if row.image.is_snapshot { " " (Tone::Neutral.badge("Snapshot")) }
    }
}

pub(super) fn cell(row: &Row<'_>, column: Column) -> Html {
    let image = &row.image;
    let limit = Limit { iops: image.limit_iops.unwrap_or(0), mibs: image.limit_mibs.unwrap_or(0) };
    let text = or_none(match column {
        Column::Name => return html! { (image_link(image.inode, image.generation, &image.file)) (tags(row)) },
        Column::Host => (!row.hosts.is_empty()).then(|| row.hosts.join(", ")),
        Column::Iops => row.rate().map(|rate| figures::iops(rate.iops)),
        Column::Throughput => row.rate().map(|rate| figures::throughput(rate.bytes_per_s)),
        Column::Latency => row.rate().map(|rate| figures::latency(rate.latency_us)),
        Column::Size => Some(human(image.size)),
        Column::Used => Some(human(image.used)),
        Column::Snapshots => {
            (image.snapshots > 0).then(|| format!("{} ({})", count(image.snapshots), human_or_unknown(image.snapshots_reclaimable)))
        }
        Column::Total => Some(human(image.total_bytes())),
        Column::Limit => (limit != Limit::default()).then(|| qos::describe(limit)),
        Column::Attached => row.attached.map(|is_attached| if is_attached { "as a device" } else { "used as a file" }.into()),
        Column::Fragmentation => {
            row.requests_per_mib.map(|requests| if requests < 1.5 { "none".into() } else { format!("{requests:.0} reads/MiB") })
        }
    });
    html! { span.muted[text == NONE] { (text) } }
}
