//! The subject and the text of a message.

use super::delivery::Message;
use super::ledger::{News, Occasion, Scope};
use crate::assessment::Assessment;
use luna_client::escape::escaped;
use luna_client::local_time::{from_unix_ms, now_ms};
use luna_client::paste;
use serde::{Deserialize, Serialize};
use std::fmt::Write;
use std::path::Path;

/// Further ones are only counted.
const MAX_ADDED_NAMES: usize = 50;

/// The volume and this host, escaped.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Names {
    volume: String,
    host: String,
}

impl Names {
    pub(super) fn of(assessment: &Assessment) -> Self {
        let status = &assessment.status;
        let host = status.slot.and_then(|slot| status.member(slot)).map_or_else(luna_lun::host::host_name, |own| own.name.clone());
        Self { volume: assessment.volume_name(), host: escaped(host) }
    }

    /// `assessment` is `None` if the host no longer has or expects a volume on `dir`.
    pub(super) fn compose(&self, dir: &Path, assessment: Option<&Assessment>, scope: Scope, news: &News) -> Message {
        let Self { volume, host } = self;
        let place = if scope == Scope::Host { format!(" on {host}") } else { String::new() };
        let prefix = match news.occasion {
            Occasion::Resolved => "Resolved: ",
            Occasion::Reminder => "Reminder: ",
            Occasion::Problem | Occasion::Test => "",
        };
        let mut body = String::new();
        for ended in &news.ended {
            let _ = writeln!(body, "A problem is resolved. It was reported as: {}\n", escaped(&ended.why));
        }
        if !news.added.is_empty() {
            let names = Vec::from_iter(news.added.iter().take(MAX_ADDED_NAMES).map(escaped)).join(", ");
            let _ = writeln!(body, "Newly affected ({}): {names}\n", news.added.len());
        }
        let dir = paste::path(dir);
        let time = from_unix_ms(now_ms()).unwrap_or_default();
        let _ = match assessment {
            Some(assessment) => writeln!(body, "{}\nThis is what 'luna status {dir}' said on {host} at {time}.", assessment.heading()),
            None => writeln!(body, "{host} no longer watches {dir}, because that is neither mounted nor in /etc/fstab."),
        };
        Message {
            subject: format!("Luna {volume}{place}: {prefix}{}", news.title),
            body,
            health: assessment.map_or_default(|assessment| assessment.health).to_string(),
            occasion: news.occasion,
        }
    }
}
