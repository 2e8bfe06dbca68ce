//! A link that is cut, stalls or damages bytes, in either direction, ends the connection and nothing else.

use super::link::{BEGIN, DATA, DONE, END, Fault, GREETING, HELLO, INVENTORY, READY};
use super::link::{Direction, Frame, send_and_cut, send_through};
use super::policy::Policy;
use super::set::Set;
use super::sites::{A, B, BLOCK, FAILED, KIB, MAX_OVERHEAD_BYTES, MIB, Sites, expect_exit, luna, receiver, seed, setup};
use anyhow::{Context, ensure};
use luna_tests::{Result, Setup};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The frames of an incremental round.
const FRAMES: [(Direction, u32); 9] = [
    (Direction::ToReceiver, GREETING),
    (Direction::ToSender, GREETING),
    (Direction::ToReceiver, HELLO),
    (Direction::ToSender, INVENTORY),
    (Direction::ToReceiver, BEGIN),
    (Direction::ToSender, READY),
    (Direction::ToReceiver, DATA),
    (Direction::ToReceiver, END),
    (Direction::ToSender, DONE),
];
const ONE_FRAME_EACH_WAY: [(Direction, u32); 2] = [(Direction::ToReceiver, DATA), (Direction::ToSender, READY)];

/// Sends a change through a link with a fault in one frame. The attempt must fail, and must not add a recovery point before `done`.
fn expect_failure(set: &mut Set, (direction, kind): (Direction, u32), fault: impl Fn(&Frame) -> Fault + Sync) -> Result {
    set.write(A, "vm.raw", 0, set.images[A]["vm.raw"].len())?;
    let before = set.newest(B)?;
    let has_happened = AtomicBool::new(false);
    let transfer = send_through(set, A, &["--timeout", "2s"], |frame| {
        let is_due = frame.direction == direction && frame.kind == kind && !has_happened.swap(true, Ordering::SeqCst);
        Ok(is_due.then(|| fault(frame)))
    })?;
    ensure!(has_happened.load(Ordering::SeqCst), "the frame was not sent: {:?}", transfer.sender);
    expect_exit(&transfer.sender, FAILED, "")?;
    let listed = set.verify(A)?;
    ensure!(listed[A].len() <= 2, "the source has piled up {:?}", listed[A]);
    ensure!(kind == DONE || listed[B].last().is_some_and(|point| point.name == before), "the target has accepted {:?}", listed[B]);
    Ok(())
}

/// Puts a fault at a random byte of each of these frames, and then sends without a fault.
fn try_fault(set: &mut Set, frames: &[(Direction, u32)], fault: fn(usize) -> Fault) -> Result {
    let mut rng = fastrand::Rng::with_seed(seed());
    set.send(A)?;
    for &(direction, kind) in frames {
        let random = rng.usize(..);
        // Only the start of the greeting has a fixed content.
        let fault_in = |frame: &Frame| fault(1 + random % if kind == GREETING { 8 } else { frame.len - 1 });
        expect_failure(set, (direction, kind), fault_in)
            .with_context(|| format!("{:?} in a frame of kind {kind} {direction:?}", fault(0)))?;
    }
    set.send(A).map(drop)
}

fn a_cut_a_flipped_bit_or_repeated_bytes_end_the_connection(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "damage", &[("vm.raw", 64 * KIB)])?;
    [Fault::Cut, Fault::Flip, Fault::Repeat].into_iter().try_for_each(|fault| try_fault(&mut set, &ONE_FRAME_EACH_WAY, fault))
}

fn both_sides_give_up_on_a_stalled_link(sites: &Sites) -> Result {
    // The image is larger than the pipes, so the sender blocks in a write.
    try_fault(&mut Set::new(sites, "stall", &[("vm.raw", 3 * MIB)])?, &ONE_FRAME_EACH_WAY, Fault::Stall)
}

/// A receiver learns the timeout from `hello`, so stalls in the first frames take the default of 30 s.
#[test]
#[ignore = "the long form of a test in CI: make test-release"]
fn every_fault_in_every_frame_ends_the_connection() -> Result {
    let sites = Sites::with("frames", [A, B].map(|_| Setup { time_limit: Duration::from_secs(700), ..setup(1) }))?;
    let mut set = Set::new(&sites, "vm", &[("vm.raw", 64 * KIB)])?;
    [Fault::Cut, Fault::Flip, Fault::Repeat, Fault::Stall].into_iter().try_for_each(|fault| try_fault(&mut set, &FRAMES, fault))?;
    sites.finish()
}

fn an_interrupted_transfer_continues_where_it_stopped(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "resume", &[("db.raw", MIB), ("web.raw", 4 * MIB)])?;
    for transfer in ["the first copy", "changes", "a comparison"] {
        // Each attempt delivers two frames of 1 MiB, and loses the one that was cut.
        for _ in 0..2 {
            expect_exit(&send_and_cut(&set, A, 2 * MIB + MIB / 2)?.sender, FAILED, "")?;
        }
        let interrupted = set.verify(A)?[A].pop().context("no recovery point")?.name;
        set.write(A, "db.raw", 0, BLOCK)?;
        let output = luna(&set.send_args(A, &receiver(""), &[]))?;
        ensure!(output.out.lines().next().is_some_and(|line| line.contains(&interrupted)), "{transfer} was not finished: {output:?}");
        let round = set.expect_round(A, output)?;
        ensure!(
            (MIB..MIB + MAX_OVERHEAD_BYTES + BLOCK).contains(&round.sent_bytes),
            "{transfer} of 5 MiB was resumed after 4 MiB with {round:?}"
        );
        set.write(A, "db.raw", 0, MIB)?;
        set.write(A, "web.raw", 0, 4 * MIB)?;
        if transfer == "changes" {
            std::fs::remove_file(set.snapshot(A, "web.raw", &round.point))?;
        }
    }
    Ok(())
}

fn a_lost_confirmation_or_a_repeated_frame_sends_nothing_twice(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "confirm", &[("vm.raw", 256 * KIB)])?;
    set.send(A)?;
    expect_failure(&mut set, (Direction::ToReceiver, DATA), |frame| Fault::Repeat(frame.len))?;
    set.send(A)?;
    expect_failure(&mut set, (Direction::ToSender, DONE), |_| Fault::Cut(0))?;
    ensure!(set.points[&set.newest(B)?] == set.images[A], "the target has confirmed a recovery point that it does not have");
    let round = set.send(A)?;
    ensure!(round.sent_bytes < MAX_OVERHEAD_BYTES, "{round:?}");
    Ok(())
}

fn a_policy_retries_until_the_link_is_back(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "retry", &[("vm.raw", 64 * KIB)])?;
    let cable = sites.scratch().join("cable");
    let policy = Policy::with_condition(&set, &format!("test -e '{}'", cable.display()))?;
    expect_exit(&policy.run_if_due()?, FAILED, "connection")?;
    set.expect_health_at(A, "no-first-copy")?;
    std::fs::write(&cable, "")?;
    policy.expect_round(&mut set, policy.run_if_due()?)?;
    set.send(A)?;
    Ok(())
}

#[test]
fn a_broken_link_loses_nothing() -> Result {
    let sites = Sites::new("links", 1)?;
    sites.run(a_cut_a_flipped_bit_or_repeated_bytes_end_the_connection)?;
    sites.run(both_sides_give_up_on_a_stalled_link)?;
    sites.run(an_interrupted_transfer_continues_where_it_stopped)?;
    sites.finish()
}

#[test]
#[ignore = "checks the economy of many transfers: make test-release"]
fn retries_send_nothing_twice() -> Result {
    let sites = Sites::new("links", 1)?;
    sites.run(a_lost_confirmation_or_a_repeated_frame_sends_nothing_twice)?;
    sites.run(a_policy_retries_until_the_link_is_back)?;
    sites.finish()
}
