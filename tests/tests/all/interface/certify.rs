//! The report and the exit statuses of `luna certify`.

use super::list::Part;
use super::observer::{Observer, generalize_keys};
use anyhow::Context;
use luna_tests::liar::{Liar, Lie};
use luna_tests::{Cluster, Result, Setup};
use serde_json::Value;

/// Removes what depends on the speed of the machine. The unit tests of `luna` pin these keys through the type of the report.
fn remove_advice(report: &mut Value) {
    for key in ["settings", "mount_options"] {
        report.get_mut(key).and_then(Value::as_array_mut).into_iter().for_each(Vec::clear);
    }
    for check in report["checks"].as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
        check.remove("advice");
        check.get_mut("figures").into_iter().for_each(generalize_keys);
    }
}

#[test]
fn certify_is_as_listed() -> Result {
    let cluster = Cluster::without_volume("if-certify", Setup { bytes: 128 << 20, slots: 2, ..Setup::default() })?;
    let liar = Liar::start(&cluster.dir, Lie::RepeatsAddresses)?;
    let mut observer = Observer::new(&cluster);
    let line = "luna certify LUN --hosts 1 --time 1s --json";
    let output = observer.record_exit("certify", line, "the verdict is ok or hurts")?;
    let mut report: Value = serde_json::from_str(&output.out).with_context(|| format!("certify has printed no JSON: {output:?}"))?;
    remove_advice(&mut report);
    observer.record_values("certify", &report["checks"], "check");
    observer.record_keys("certify", &[report]);

    observer.record_exit("certify", "luna certify LUN --hosts 0", "a value is out of range")?;
    observer.record_exit("certify", "luna certify MISSING --hosts 1", "")?;
    observer.define("LUN", &liar.lun);
    observer.record_exit("certify", line, "the verdict is unsafe")?;
    cluster.discard();
    observer.check(Part::Certify)
}
