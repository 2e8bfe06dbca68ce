//! `luna ha`, and the format of its records.

use super::list::Part;
use super::observer::{Observer, elements, small_cluster};
use crate::monitoring_kit::add_ha;
use anyhow::ensure;
use luna_tests::Result;
use serde_json::Value;

#[test]
fn high_availability_is_as_listed() -> Result {
    let cluster = small_cluster("if-ha", 1)?;
    let mut observer = Observer::new(&cluster);
    for line in ["luna ha DIR", "luna ha MISSING", "luna ha DIR --start", "luna ha DIR web --start", "luna ha DIR --disable"] {
        observer.record_exit("ha", line, "not enabled")?;
    }
    add_ha(&cluster)?;
    std::fs::write(cluster.path(0, ".luna-protect/ha/vms/unknown"), "damage")?;
    let report = observer.json("luna ha DIR")?;
    ensure!(elements(&report["vms"]).all(|vm| vm["name"] == vm["state"]), "each golden record is named after its state: {report}");
    observer.record_values("ha", &report["vms"], "state");
    observer.record_keys("ha", &[report]);
    let status = observer.json_when("luna status DIR", "the records are read", |status| status["ha"]["is_enabled"] == true)?;
    observer.record_keys("ha in status", &[Value::from_iter([("ha", status["ha"].clone())])]);
    for line in ["luna ha DIR", "luna ha DIR down --start", "luna ha DIR down --stop", "luna ha DIR --drain nobody"] {
        observer.record_exit("ha", line, "a VM is down, and no service runs")?;
    }
    cluster.finish()?;
    observer.check(Part::Ha)
}
