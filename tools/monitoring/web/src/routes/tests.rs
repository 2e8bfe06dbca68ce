//! Whole replies, made from observations that a test has set.

use super::*;
use crate::inventory::{Image, Inventory};
use crate::observations::{Cluster, Verdict};
use luna_client::events::Event;
use luna_control::disks::{OpenDisk, Traffic};
use luna_control::status::{LunPath, Member, Space, Volume};
use luna_control::{Status, volume};
use luna_health::replication::query::Readings;
use luna_health::verdict::{Health, Kind, Problem};
use luna_protect::report::{State, VmReport};
use serde_json::Value;
use std::time::Duration;

const VIEWS: [&str; 5] = ["/overview?", "/images?", "/image?inode=1&", "/events?", "/protection?"];

/// A cluster in which everything is called `name`, and image 7 is busy.
fn cluster(name: &str, images: u64) -> Mutex<Observations> {
    let text = || name.to_owned();
    let mut seen = Observations::new(name.as_ref());
    let paths = vec![LunPath { lun: 0, name: text(), failure: Some(text()) }];
    let status = Status {
        slot: Some(0),
        state: "member".into(),
        volume: Volume { label: text(), ..Volume::default() },
        members: vec![Member { name: text(), state: "member".into(), version: Some(text()), paths, ..Member::default() }],
        space: Some(Space::default()),
        ..Status::default()
    };
    let luns = volume::Luns { luns: vec![volume::Lun { lun: Some(text()), ..Default::default() }], ..Default::default() };
    let traffic = vec![OpenDisk { inode: 7, write: Traffic { per_s: 5.0, ..Traffic::default() }, ..OpenDisk::default() }];
    seen.history.record(Instant::now(), &traffic);
    seen.cluster.set(Cluster { status, luns, traffic: Some(traffic) }, Duration::MAX);
    let problem = Problem::new(Kind::Damage, Health::Degraded, text(), format!("run: {name}"));
    seen.verdict.set(Verdict { health: Health::Degraded, problems: vec![problem], is_complete: true }, Duration::MAX);
    let image =
        |inode| (inode, Image { inode, file: escaped(format!("{name}-{inode}.raw")), size: u64::MAX / 2, used: inode, ..Image::default() });
    seen.inventory.set(Inventory { images: (1..=images).map(image).collect(), ..Inventory::default() }, Duration::MAX);
    let event = Event { record: 1, time_ms: Some(u64::MAX), kind: "evicted".into(), host: text(), by: text(), text: text() };
    seen.events.set(vec![event], Duration::MAX);
    let mut readings = Readings::default();
    readings.protection.report.vms.push(VmReport {
        vm: text(),
        names: vec![text()],
        definition: None,
        state: State::Unprotected,
        jobs: vec![],
        reasons: vec![text()],
        notes: vec![text()],
    });
    let vm =
        serde_json::json!({ "name": name, "uuid": name, "host": name, "state": "down", "text": name, "memory_bytes": 1, "settings": {} });
    let vms = vec![serde_json::from_value(vm).expect("a VM")];
    readings.ha.report = luna_ha::report::Report { is_enabled: true, hosts: vec![], vms, shortfalls: vec![text()], ..Default::default() };
    seen.protection.set(readings.into(), Duration::MAX);
    Mutex::new(seen)
}

fn request(shared: &Mutex<Observations>, method: &str, target: &str) -> Response<String> {
    let request = hyper::Request::builder()
        .method(method)
        .uri(target)
        .header("host", "localhost")
        .header("authorization", "Bearer secret")
        .body(())
        .expect("a request");
    answer(
        &request.into_parts().0,
        &Access::new([127, 0, 0, 1].into(), &[], &crate::access::Token("secret".into())).expect("no names to parse"),
        shared,
    )
}

fn json(shared: &Mutex<Observations>, target: &str) -> Value {
    serde_json::from_str(request(shared, "GET", target).body()).expect("JSON")
}

#[test]
fn names_and_searches_stay_text_in_every_view() {
    let parts = ["<x>", "\"x=\"", "'", "&", "</title><x>", "\u{202e}", "\u{1b}", "é", " ", "%", "/"];
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..50 {
        let name: String = (0..6).filter_map(|_| rng.choice(parts)).collect();
        let shared = cluster(&name, 8);
        let search = Query { search: name.replace(['\u{202e}', '\u{1b}'], ""), ..Query::default() }.link();
        for target in VIEWS.into_iter().flat_map(|view| [view.to_owned(), format!("{view}{}", &search[1..])]) {
            let page = request(&shared, "GET", &target);
            assert_eq!(page.status(), StatusCode::OK);
            assert!(["<x>", "\"x=\"", "\u{202e}", "\u{1b}"].iter().all(|raw| !page.body().contains(raw)), "{target}: {}", page.body());
            assert_eq!(json(&shared, &format!("/api{target}"))["volume"], escaped(&name));
        }
    }
}

#[test]
fn an_image_with_the_inode_of_a_deleted_one_inherits_nothing() {
    let shared = cluster("VM", 8);
    let open = |generation| {
        let write = Traffic { per_s: 5.0, ..Traffic::default() };
        vec![OpenDisk { inode: 3, generation: Some(generation), file: Some("new.raw".into()), write, ..OpenDisk::default() }]
    };
    let mut seen = shared.lock();
    seen.history.record(Instant::now(), &open(1));
    seen.inventory.value.images.entry(3).and_modify(|image| image.generation = Some(1));
    drop(seen);
    assert!(request(&shared, "GET", "/images").body().contains("image?inode=3&amp;generation=1"));
    assert_ne!(json(&shared, "/api/image?inode=3&generation=1")["chart"]["points"], serde_json::json!([]));
    shared.lock().cluster.value.traffic = Some(open(2));
    assert_eq!(json(&shared, "/api/image?inode=3&generation=1")["image"], Value::Null);
    let new = json(&shared, "/api/image?inode=3");
    assert_eq!([&new["image"]["file"], &new["chart"]["points"]], [&"new.raw".into(), &serde_json::json!([])]);
}

#[test]
fn space_that_was_allocated_after_the_scan_is_not_called_metadata() {
    let shared = cluster("VM", 2);
    shared.lock().inventory.value.allocated_bytes = 10;
    shared.lock().cluster.value.status.space = Some(Space { total_bytes: 1000, free_bytes: 100, ..Space::default() });
    assert_eq!(json(&shared, "/api/overview")["capacity"]["other_bytes"], 7);
}

#[test]
fn a_search_ignores_accents_finds_snapshots_and_tells_states_apart() {
    let shared = cluster("Café", 12);
    let snapshot = crate::inventory::Snapshot { file: "Café-9.raw@before-upgrade".into(), ..Default::default() };
    shared.lock().inventory.value.snapshots.insert(99, snapshot);
    for (target, list, total) in [
        ("images?search=cafe", "images", 12),
        ("images?search=before-up", "images", 1),
        ("protection?search=unprot", "vms", 1),
        ("protection?search=protected", "vms", 0),
    ] {
        assert_eq!(json(&shared, &format!("/api/{target}"))[list]["total"], total, "{target}");
    }
    assert_eq!(json(&shared, "/api/images?sort=name")["images"]["items"][1]["inode"], 2);
}

#[test]
fn ten_thousand_images_are_sorted_searched_and_paged() {
    let shared = cluster("VM", 10_000);
    for (query, total, first) in [
        ("", 10_000, 7),
        ("sort=used", 10_000, 10_000),
        ("sort=used&order=ascending&page=3", 10_000, 101),
        ("sort=used&page=18446744073709551615", 10_000, 50),
        ("sort=name&search=raw+vm-999", 11, 999),
    ] {
        let images = &json(&shared, &format!("/api/images?{query}"))["images"];
        assert_eq!([&images["total"], &images["items"][0]["inode"]], [total, first], "{query}");
    }
    assert!(VIEWS.iter().all(|view| request(&shared, "GET", view).body().len() < 50_000));
}

#[test]
fn the_overview_shows_what_is_down_and_the_reserve() {
    let shared = cluster("db1", 8);
    let page = request(&shared, "GET", "/").into_body();
    assert!(["0 running, 1 down", "The reserve is too small", "<td>db1</td>"].iter().all(|text| page.contains(text)), "{page}");
    assert_eq!(json(&shared, "/api/overview")["ha"]["notable_vms"][0]["state"], "down");
}

#[test]
fn without_the_daemon_nothing_is_shown_as_current() {
    let shared = cluster("vm", 8);
    assert!(request(&shared, "GET", "/").body().contains("Online"));
    shared.lock().cluster.error = Some("the daemon does not reply".into());
    for view in VIEWS {
        let page = request(&shared, "GET", view).into_body();
        assert!(page.contains("Stale") && !page.contains("Online"), "{view}");
    }
    assert_eq!(json(&shared, "/api/overview")["load"], Value::Null);
}

#[test]
fn bad_requests_are_refused_with_their_cause() {
    let shared = Mutex::new(Observations::new("/srv/vms".as_ref()));
    assert!(VIEWS.iter().all(|view| request(&shared, "GET", view).status() == StatusCode::OK));
    for (method, target, status, cause) in [
        ("POST", "/", 405, "read-only"),
        ("GET", "/../Cargo.toml", 404, "/images"),
        ("GET", "/image", 400, "inode"),
        ("GET", "/images?sort=color", 400, "`iops`"),
        ("GET", "/images?rows=0", 400, "between 1 and 1000"),
        ("GET", &format!("/images?search={}", "a+".repeat(100)), 400, "32 words"),
    ] {
        let refusal = request(&shared, method, target);
        assert!(refusal.status() == status && refusal.body().contains(cause), "{refusal:?}");
        assert_eq!(refusal.headers()["content-security-policy"], CONTENT_SECURITY_POLICY);
    }
}
