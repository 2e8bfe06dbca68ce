//! `luna resignature` on a volume that is first mounted, then unmounted.

use super::list::Part;
use super::observer::{Observer, elements, small_cluster};
use anyhow::ensure;
use luna_tests::Result;

#[test]
fn resignature_is_as_listed() -> Result {
    let cluster = small_cluster("if-resignature", 1)?;
    let mut observer = Observer::new(&cluster);
    observer.record_exit("resignature", "luna resignature LUN", "the volume is mounted")?;
    cluster.umount(0)?;
    observer.record_exit("resignature", "luna resignature --original --label x LUN", "")?;
    let results = [observer.json("luna resignature LUN")?, observer.json("luna resignature --original LUN")?];
    observer.record_keys("resignature", &results);
    let events = observer.json("luna events LUN")?;
    ensure!(elements(&events["events"]).map(|event| &event["kind"]).eq(["resignatured", "declared-original"]), "{events}");
    cluster.finish()?;
    observer.check(Part::Resignature)
}
