//! Up to 64 hosts: what concerns one host must not take longer because there are many, in simulated time and in messages.
//!
//! The limits are loose; `docs/internals/scale.md` has the measured values. They find costs that grow with the square of the number of hosts.
#![allow(clippy::unwrap_used)] // a test may

use luna_sim::scale::{Case, Measured, measure, measure_without_network, tables};

fn measured(hosts: usize, cases: &[Case]) -> Measured {
    measure(1, hosts, cases).unwrap_or_else(|v| panic!("{}\n{v}", v.tail))
}

const ONE: Case = Case { half: false, silent: false, exact: true };
const HALF: Case = Case { half: true, silent: false, exact: true };

#[test]
fn sixteen_hosts_start_and_one_fails() {
    let m = measured(16, &[ONE, Case { exact: false, ..ONE }]);
    assert!(m.storm.serve_ms < 3000, "{m:?}");
    let [exact, lease] = &m.takeovers[..] else { panic!("{m:?}") };
    assert!(exact.evict_ms < 2000 && exact.recovered_ms < 2500 && exact.thaw_ms < 2500, "{exact:?}");
    // The wait for the lease starts at the last heartbeat, which is up to 0.4 s older than the failure.
    assert!((15_000..17_500).contains(&lease.recovered_ms), "{lease:?}");
    assert!(exact.unrelated_ms < 200 && lease.unrelated_ms < 200, "the failure of one host delays unrelated locks: {m:?}");
    assert!(exact.rejoin_ms < 2000, "{exact:?}");
}

#[test]
fn sixty_four_hosts_start_and_idle_cheaply() {
    let m = measured(64, &[]);
    assert!(m.storm.serve_ms < 5000, "{m:?}");
    let host_seconds = 64 * m.idle.ms / 1000;
    assert!(m.idle.counts.messages() < 30 * host_seconds && m.idle.counts.reads < 8 * host_seconds, "{:?}", m.idle);
    let all_read = m.idle.counts.blocks / 256 / (m.idle.ms / 1000);
    assert!(all_read < 32, "64 idle hosts read {all_read} MiB a second");
}

#[test]
fn mailboxes_back_off_while_idle_but_not_while_locks_are_in_use() {
    for hosts in [2, 16, 64] {
        let measured = measure_without_network(1, hosts).unwrap_or_else(|violation| panic!("{}\n{violation}", violation.tail));
        println!("{measured:?}");
        assert!(measured.idle_reads <= 200 && measured.bystander_reads <= 200, "{measured:?}");
        // A transfer takes four messages. Each waits for at most one round of its writer and one of its reader.
        assert!(measured.next_locks_ms <= 4 * 2 * 10, "{measured:?}");
    }
}

/// Each survivor got 19 MB of markers, once.
#[test]
fn half_of_thirty_two_hosts_fail_and_return() {
    let m = measured(32, &[HALF]);
    let t = &m.takeovers[0];
    assert!(t.counts.bytes / 16 < 2 << 20, "{t:?}");
    assert!(t.recovered_ms < 6000 && t.rejoin_ms < 5000, "{t:?}");
}

#[test]
fn the_same_seed_gives_the_same_tables() {
    let twice = [measured(4, &[ONE]), measured(4, &[ONE])];
    assert_eq!(tables(&twice[..1]), tables(&twice[1..]));
}
