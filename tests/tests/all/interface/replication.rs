//! `luna send` and `luna restore` through a failover.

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
    for line in [send, failing, "luna send IMAGE --to TARGET", "luna restore MISSING"] {
        observer.record_exit("replication", line, "")?;
    }

    let mut lists = vec![observer.json("luna restore TARGET --list")?, observer.json("luna restore OWN --list")?];
    observer.record_keys("replica list", &[observer.json("luna replica list TARGET")?]);
    let pruned = observer.json("luna restore TARGET --prune 2001-01-01")?;
    observer.record_keys("restore --prune", &[pruned]);
    observer.define("COPIES", target.path(0, "copies"));
    let all = [observer.json("luna restore TARGET --all --into COPIES")?, observer.json("luna restore TARGET --all --at 2000-01-01")?];
    observer.record_keys("restore --all", &all);
    let mut restores = vec![observer.json("luna restore TARGET")?, observer.json("luna restore TARGET")?];
    fs::write(target.path(0, "vm.raw"), "second")?;
    observer.record_exit("replication", "luna restore TARGET", "the image has other content")?;
    restores.push(observer.json("luna restore TARGET --replace")?);
    for line in [send, "luna restore OWN --replace"] {
        observer.record_exit("replication", line, "the other site has taken over")?;
    }
    lists.push(observer.json("luna restore OWN --list")?);
    observer.record_keys("restore", &restores);
    observer.record_keys("restore --list", &lists);
    observer.record_values("restore", &restores.iter().flat_map(|restore| elements(&restore["images"])).cloned().collect(), "action");
    observer.record_values("restore", &lists.into(), "role");
    target.finish()?;
    source.finish()?;
    observer.check(Part::Replication)
}
