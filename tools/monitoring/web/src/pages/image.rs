//! The page of one image: its figures, its charts, and its tree of snapshots and clones.

use super::charts;
use super::figures::plural;
use super::images::{COLUMNS, cell, tags};
use super::layout::{self, View};
use super::widgets::{age_note, empty, image_link};
use crate::model::family::{Family, Version};
use crate::model::images::ImageDetails;
use crate::model::query::{Column, Query};
use crate::model::summary::Summary;
use luna_client::local_time::from_unix_ms;
use luna_client::size::human;
use maud::{Html, html};

impl View for ImageDetails<'_> {
    const PATH: &'static str = "image";
    const TAB: &'static str = "Images";

    fn content(&self, summary: &Summary<'_>, query: &Query) -> Html {
        let facts =
            COLUMNS.iter().filter(|(column, ..)| !matches!(column, Column::Name | Column::Iops | Column::Throughput | Column::Latency));
        html! {
            (layout::alert(summary))
            section #image .card {
                header {
                    h1 { @if let Some(row) = &self.image { (row.image.file) (tags(row)) } @else { "Image" } }
                    a href="images" { "All images" }
                }
                (age_note(&self.freshness))
                @if let Some(row) = &self.image {
                    dl.facts { @for (column, title, explanation) in facts { div title=(explanation) { dt { (title) } dd { (cell(row, *column)) } } } }
                } @else {
                    (empty(&self.freshness, query, "There is no such image. It may have been deleted."))
                }
            }
            @if let Some(row) = &self.image {
                (charts::all(&self.chart, row.load))
                section #family .card {
                    header { h2 { "Snapshots and clones" } small { "Each below its origin, with the space that deleting each one frees" } }
                    (tree(&self.family, row.image.inode))
                }
            }
        }
    }
}

fn tree(family: &Family<'_>, current: u64) -> Html {
    if family.line.len() <= 1 && family.line.iter().all(|only| only.branches.is_empty()) {
        return html! { p.empty { "No snapshot or clone is known to share blocks with this image." } };
    }
    html! {
        ol.tree {
            @for ancestor in &family.line {
                li.current[ancestor.version.inode == current] {
                    (version(&ancestor.version, current))
                    (branches(&ancestor.branches, current))
                }
            }
        }
        @if family.omitted > 0 { small { "Not shown: " (plural(family.omitted, "more distant relative")) "." } }
    }
}

/// Each version is followed by its descendants, which lie deeper.
fn branches(versions: &[Version<'_>], current: u64) -> Html {
    let Some(first) = versions.first() else { return html! {} };
    html! {
        ul.tree {
            @for branch in versions.chunk_by(|_, next| next.depth > first.depth) {
                li { (version(&branch[0], current)) (branches(&branch[1..], current)) }
            }
        }
    }
}

fn version(version: &Version<'_>, current: u64) -> Html {
    html! {
        p {
            @match (version.file, version.taken_ms) {
                (None, _) => { span.muted { "Shared base" } small { "has no name, and is kept for its clones" } }
                (Some(file), _) if version.inode == current => { b { (file) } small { "this image" } }
                (Some(file), Some(taken_ms)) => { span { (file) } small { "snapshot, " (from_unix_ms(taken_ms).unwrap_or_default()) } }
                (Some(file), None) => { (image_link(version.inode, version.generation, file)) small { "writable image" } }
            }
            span.number { (version.exclusive.map_or_default(human)) }
        }
    }
}
