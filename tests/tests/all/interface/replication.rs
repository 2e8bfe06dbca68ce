//! `luna send` and `luna replica` through a failover.

use super::list::Part;
use super::observer::{Observer, elements, small_cluster};
use luna_tests::{Result, luna_bin};
use std::fs;

#[test]
fn replication_is_as_listed() -> Result {
    let source = small_cluster("if-send", 1)?;
    let target = small_cluster("if-receive", 1)?;
    let mut observer = Observer::new(&source);
    observer.define("IMAGE", source.path(0, "vm.raw"));
    observer.define("OWN", source.path(0, "replica"));
    observer.define("TARGET", target.path(0, "replica"));
    observer.define("COMMAND", format!("{} receive", luna_bin().display()));
    fs::write(source.path(0, "vm.raw"), "first")?;
    let send = "luna send IMAGE --dir OWN --to TARGET --via COMMAND";
    let failing = "luna send IMAGE --dir OWN --to TARGET --via false";
    let rounds = [observer.json(send)?, observer.json(failing)?];
    observer.record_keys("send", &rounds);
    for line in [send, failing, "luna send IMAGE --to TARGET", "luna replica failover MISSING"] {
        observer.record_exit("replication", line, "")?;
    }

    let mut lists = vec![observer.json("luna replica list TARGET")?, observer.json("luna replica list OWN")?];
    let pruned = observer.json("luna replica prune TARGET --before 2001-01-01")?;
    observer.record_keys("replica prune", &[pruned]);
    observer.define("PARENT", &target.hosts[0].dir);
    observer.define("COPIES", target.path(0, "copies"));
    let all = [observer.json("luna replica test PARENT --into COPIES")?, observer.json("luna replica failover PARENT --at 2000-01-01")?];
    observer.record_keys("replica failover PARENT", &all);
    let mut restores = vec![observer.json("luna replica failover TARGET")?, observer.json("luna replica failover TARGET")?];
    fs::write(target.path(0, "vm.raw"), "second")?;
    observer.record_exit("replication", "luna replica failover TARGET", "the image has other content")?;
    restores.push(observer.json("luna replica failover TARGET --replace")?);
    for line in [send, "luna replica failover OWN --replace"] {
        observer.record_exit("replication", line, "the other site has taken over")?;
    }
    lists.push(observer.json("luna replica list OWN")?);
    observer.record_keys("replica failover", &restores);
    observer.record_keys("replica list", &lists);
    observer.record_values("restore", &restores.iter().flat_map(|restore| elements(&restore["images"])).cloned().collect(), "action");
    observer.record_values("restore", &lists.into(), "role");
    target.finish()?;
    source.finish()?;
    observer.check(Part::Replication)
}
