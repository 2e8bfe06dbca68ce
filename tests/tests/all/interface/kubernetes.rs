//! The values of the Helm chart, and the names of claims in JSON.

use super::images::open_image;
use super::list::{self, Facts, Part};
use super::observer::{Observer, small_cluster};
use crate::web::dashboard::Dashboard;
use luna_tests::Result;
use rustix::fs::{XattrFlags, fsetxattr};
use serde_json::json;
use std::fs;

/// Their keys are the user's, or those of Kubernetes.
const FREE_FORM_VALUES: [&str; 3] = ["nodeSelector", "resources", "tolerations"];

/// The file has only block mappings, which are indented by two spaces.
#[test]
fn chart_values_are_as_listed() -> Result {
    let text = fs::read_to_string(list::root().join("integrations/kubernetes/chart/values.yaml"))?;
    let mut path: Vec<&str> = Vec::new();
    let mut facts = Facts::new();
    for line in text.lines().filter(|line| !line.trim_start().starts_with('#')) {
        let Some((indented_key, _)) = line.split_once(':') else { continue };
        let key = indented_key.trim_start();
        path.truncate((indented_key.len() - key.len()) / 2);
        if !path.iter().any(|parent| FREE_FORM_VALUES.contains(parent)) {
            path.push(key);
            facts.insert(format!("chart {}", path.join(".")));
        }
    }
    list::check(Part::Chart, &facts)
}

#[test]
fn the_names_of_claims_are_as_listed() -> Result {
    let cluster = small_cluster("if-claims", 1)?;
    let mut observer = Observer::new(&cluster);
    let image = open_image(&cluster.path(0, "disk.raw"))?;
    fsetxattr(&image, "user.luna.csi", br#"{"claim":"shop/web"}"#, XattrFlags::empty())?;
    drop(image);
    let listing = observer.json("luna disks DIR")?;
    observer.record_keys("claim in disks", &[json!({ "disks": [{ "claim": listing["disks"][0]["claim"] }] })]);

    let dashboard = Dashboard::start(&cluster, &[])?;
    let images = dashboard.json_when("images", |json| json["images"]["items"][0].is_object())?;
    let claim = &images["images"]["items"][0]["claim"];
    observer.record_keys("claim in web images", &[json!({ "images": { "items": [{ "claim": claim }] } })]);
    drop(dashboard);

    observer.output("luna tune DIR undelete=1h")?;
    fs::remove_file(cluster.path(0, "disk.raw"))?;
    let retained = observer.json("luna undelete DIR")?;
    observer.record_keys("claim in undelete", &[json!({ "images": [{ "claim": retained["images"][0]["claim"] }] })]);
    cluster.finish()?;
    observer.check(Part::Claims)
}
