//! The parameters of a view: what to search for, how to sort, and which page to show.

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::is_combining_mark;

const DEFAULT_ROWS: usize = 50;
/// Bounds the size of a reply, which stays in memory until the client has read it.
const MAX_ROWS: usize = 1000;
/// As long as the longest path.
const MAX_SEARCH_BYTES: usize = 4096;
const MAX_SEARCH_WORDS: usize = 32;

/// A column of the table of images.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Column {
    Name,
    Host,
    #[default]
    Iops,
    Throughput,
    Latency,
    Size,
    Used,
    Snapshots,
    Total,
    Limit,
    Attached,
    Fragmentation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Order {
    Ascending,
    Descending,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Query {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub search: String,
    pub sort: Option<Column>,
    pub order: Option<Order>,
    pub page: Option<usize>,
    pub rows: Option<usize>,
    pub inode: Option<u64>,
    pub generation: Option<u64>,
}

/// One page of a list.
#[derive(Serialize)]
pub(crate) struct Paged<T> {
    /// The number of items on all pages.
    pub total: usize,
    /// Counts from 1.
    pub page: usize,
    pub pages: usize,
    pub items: Vec<T>,
}

/// Numbers count by their value, and case does not count.
pub(crate) fn natural_order(one: &str, other: &str) -> std::cmp::Ordering {
    alphanumeric_sort::compare_str(one.to_lowercase(), other.to_lowercase())
}

fn folded(text: &str) -> String {
    text.nfkd().filter(|letter| !is_combining_mark(*letter)).flat_map(char::to_lowercase).collect()
}

impl Query {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let query: Self = serde_urlencoded::from_str(text)?;
        ensure!(query.search.len() <= MAX_SEARCH_BYTES, "a search can have at most {MAX_SEARCH_BYTES} bytes");
        ensure!(query.search.split_whitespace().count() <= MAX_SEARCH_WORDS, "a search can have at most {MAX_SEARCH_WORDS} words");
        ensure!(query.rows.is_none_or(|rows| (1..=MAX_ROWS).contains(&rows)), "rows must be between 1 and {MAX_ROWS}");
        Ok(query)
    }

    /// A link to the current view with these parameters.
    pub(crate) fn link(&self) -> String {
        format!("?{}", serde_urlencoded::to_string(self).unwrap_or_default())
    }

    pub(crate) fn column(&self) -> Column {
        self.sort.unwrap_or_default()
    }

    /// By default, names ascend and figures descend.
    pub(crate) fn is_ascending(&self) -> bool {
        self.order.map_or(matches!(self.column(), Column::Name | Column::Host), |order| order == Order::Ascending)
    }

    /// The requested page of those items whose text has all words of the search, whatever their case and accents. A page beyond the end
    /// gives the last one.
    pub(crate) fn select<T>(&self, items: Vec<T>, text: impl Fn(&T) -> String) -> Paged<T> {
        self.select_with_state(items, text, |_| "")
    }

    /// Like [`Self::select`], but a word may also be the beginning of the state of an item. "protected" must not find "unprotected".
    pub(crate) fn select_with_state<T>(&self, mut items: Vec<T>, text: impl Fn(&T) -> String, state: fn(&T) -> &str) -> Paged<T> {
        let words: Vec<String> = self.search.split_whitespace().map(folded).collect();
        if !words.is_empty() {
            items.retain(|item| {
                let text = folded(&text(item));
                words.iter().all(|word| text.contains(word) || state(item).starts_with(word))
            });
        }
        let rows = self.rows.unwrap_or(DEFAULT_ROWS);
        let pages = items.len().div_ceil(rows).max(1);
        let page = self.page.unwrap_or(1).clamp(1, pages);
        Paged { total: items.len(), page, pages, items: items.into_iter().skip((page - 1) * rows).take(rows).collect() }
    }
}
