//! The JSON of `luna web`, as `luna demo --web` serves it.

use super::list::{self, Facts, Part};
use super::observer::elements;
use super::shape;
use crate::web::dashboard::Dashboard;
use anyhow::ensure;
use luna_tests::{Result, luna_bin};
use serde_json::Value;
use std::process::Command;

fn is_fresh(value: &Value) -> bool {
    value["stale"] != true && value.as_object().is_none_or(|members| members.values().all(is_fresh))
}

#[test]
fn the_dashboard_of_the_demo_is_as_listed() -> Result {
    let scratch = tempfile::tempdir()?;
    let demo = Dashboard::run(Command::new(luna_bin()).args(["demo", "--web", "--dir"]).arg(scratch.path()))?;
    let mut facts = Facts::new();
    let mut observe = |view: &str, query: &str, is_complete: &dyn Fn(&Value) -> bool| {
        let json = demo.json_when(&format!("{view}?{query}"), |json| json["health"] == "OK" && is_fresh(json) && is_complete(json));
        json.inspect(|json| facts.extend(shape::describe(&format!("web {view}"), std::slice::from_ref(json))))
    };
    let is_measured = |row: &Value| row["load"].is_object() && row["requests_per_mib"].is_number();
    let has_limit = |rows: &Value| elements(rows).any(|row| is_measured(row) && row["limit_iops"].is_number());
    observe("overview", "", &|json| has_limit(&json["busiest"]) && has_limit(&json["largest"]))?;
    let images = observe("images", "sort=name&order=descending", &|json| has_limit(&json["images"]["items"]))?;
    let cloned = &images["images"]["items"][0];
    ensure!(cloned["file"] == "web/disk.raw", "{images}");
    observe("image", &format!("inode={}", cloned["inode"]), &|json| is_measured(&json["image"]))?;
    observe("events", "", &|_| true)?;
    observe("protection", "", &|json| json["service_hosts"][2].is_string())?;
    demo.interrupt()?;
    ensure!(scratch.path().read_dir()?.count() == 0, "the demo has left files");
    list::check(Part::Web, &facts)
}
