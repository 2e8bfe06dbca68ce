//! A link that is cut, stalls or damages bytes, in either direction, ends the connection and nothing else.

use super::link::{BEGIN, DATA, DONE, END, Fault, GREETING, HELLO, INVENTORY, READY};
use super::link::{Direction, Frame, send_and_cut, send_through};
use super::service::Service;
use super::set::Set;
use super::sites::{A, B, BLOCK, FAILED, KIB, MAX_OVERHEAD_BYTES, MIB, Sites, expect_exit, luna, receiver, seed};
use anyhow::{Context, ensure};
use luna_tests::Result;
use std::sync::atomic::{AtomicBool, Ordering};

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

/// Puts each fault into each frame, at a random byte, and then sends without a fault.
fn try_faults(name: &str, image_bytes: usize, frames: &[(Direction, u32)], faults: &[fn(usize) -> Fault]) -> Result {
    let sites = Sites::new(name, 1)?;
    let mut set = Set::new(&sites, "vm", &[("vm.raw", image_bytes)])?;
    let mut rng = fastrand::Rng::with_seed(seed());
    set.send(A)?;
    for &(direction, kind) in frames {
        for fault in faults {
            let random = rng.usize(..);
            // Only the start of the greeting has a fixed content.
            let fault_in = |frame: &Frame| fault(1 + random % if kind == GREETING { 8 } else { frame.len - 1 });
            expect_failure(&mut set, (direction, kind), fault_in)
                .with_context(|| format!("{:?} in the frame of kind {kind} {direction:?}", fault(random)))?;
        }
        set.send(A)?;
    }
    sites.finish()
}

#[test]
fn a_cut_a_flipped_bit_or_repeated_bytes_in_any_frame_end_the_connection() -> Result {
    try_faults("damage", 64 * KIB, &FRAMES, &[Fault::Cut, Fault::Flip, Fault::Repeat])
}

#[test]
fn both_sides_give_up_on_a_stalled_link() -> Result {
    // The image is larger than the pipes, so the sender blocks in a write.
    try_faults("stall", 4 * MIB, &[(Direction::ToReceiver, DATA), (Direction::ToSender, READY)], &[Fault::Stall])
}

#[test]
#[ignore = "make test-release runs it"]
fn both_sides_give_up_on_a_link_that_stalls_in_any_frame() -> Result {
    // A receiver learns the timeout from `hello`, so the first frames take the default of 30 s.
    try_faults("stalls", 64 * KIB, &FRAMES, &[Fault::Stall])
}

#[test]
fn an_interrupted_transfer_continues_where_it_stopped() -> Result {
    let sites = Sites::new("resume", 1)?;
    let mut set = Set::new(&sites, "vm", &[("db.raw", 4 * MIB), ("web.raw", 8 * MIB)])?;
    for transfer in ["the first copy", "changes", "a comparison"] {
        // Each attempt loses the frame that was cut, and may lose the one before it.
        for _ in 0..2 {
            expect_exit(&send_and_cut(&set, A, 4 * MIB + MIB / 2)?.sender, FAILED, "")?;
        }
        let interrupted = set.verify(A)?[A].pop().context("no recovery point")?.name;
        set.write(A, "db.raw", 0, BLOCK)?;
        let output = luna(&set.send_args(A, &receiver(""), &[]))?;
        ensure!(output.out.lines().next().is_some_and(|line| line.contains(&interrupted)), "{transfer} was not finished: {output:?}");
        let round = set.expect_round(A, output)?;
        ensure!((4 * MIB..7 * MIB).contains(&round.sent_bytes), "{transfer} of 12 MiB was resumed after 9 MiB with {round:?}");
        set.write(A, "db.raw", 0, 4 * MIB)?;
        set.write(A, "web.raw", 0, 8 * MIB)?;
        if transfer == "changes" {
            std::fs::remove_file(set.snapshot(A, "web.raw", &round.point))?;
        }
    }
    sites.finish()
}

#[test]
fn a_lost_confirmation_or_a_repeated_frame_sends_nothing_twice() -> Result {
    let sites = Sites::new("confirm", 1)?;
    let mut set = Set::new(&sites, "vm", &[("vm.raw", 256 * KIB)])?;
    set.send(A)?;
    expect_failure(&mut set, (Direction::ToReceiver, DATA), |frame| Fault::Repeat(frame.len))?;
    set.send(A)?;
    expect_failure(&mut set, (Direction::ToSender, DONE), |_| Fault::Cut(0))?;
    ensure!(set.points[&set.newest(B)?] == set.images[A], "the target has confirmed a recovery point that it does not have");
    let round = set.send(A)?;
    ensure!(round.sent_bytes < MAX_OVERHEAD_BYTES, "{round:?}");
    sites.finish()
}

#[test]
fn the_service_retries_until_the_link_is_back() -> Result {
    let sites = Sites::new("retry", 1)?;
    let mut set = Set::new(&sites, "vm", &[("vm.raw", 64 * KIB)])?;
    let cable = sites.scratch().join("cable");
    let service = Service::start(&set, A, &format!("test -e '{}' && exec {}", cable.display(), receiver("")), &[])?;
    let failure = service.wait_for("error", 1)?;
    ensure!(failure["recovery_point"].is_null(), "{failure}");
    std::fs::write(&cable, "")?;
    service.wait_for_delivery(&set, A)?;
    service.stop()?;
    set.send(A)?;
    sites.finish()
}
