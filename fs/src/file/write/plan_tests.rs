//! One test for each row of the table in `plan.rs`.

use super::append_buffer::Place;
use super::plan::Plan::{AllocatingWrite, Exclusive, FillHoles, Later, Overwrite, PunchInherited, SkipHoles, Submit};
use super::plan::{Known, Plan, Stage, place_in_buffer, plan};
use super::request::{Alignment, Batching, Buffering, Handle, Opened, Origin, SetIdBits, WriteRequest};
use crate::file::extent_cache::Coverage;
use crate::file::open::losses::WriteLosses;
use crate::file::open::mapping::FileMapping;
use crate::file::open::privileges::Privileges;
use crate::metadata::extent::Run;
use crate::metadata::extent::RunKind::{self, Hole, Inherited, Unwritten, Written};
use luna_dlm::Mode;

fn handle(opened: Opened, set_id_bits: SetIdBits) -> Handle {
    Handle { opened, buffering: Buffering::Never, set_id_bits, known_losses: WriteLosses::default().known() }
}

fn write(offset: u64, len: u32) -> WriteRequest {
    WriteRequest::new(Origin::Application(handle(Opened::ReadWrite, SetIdBits::Keep)), offset, len, 512)
}

fn make_unprivileged(request: &mut WriteRequest) {
    request.origin = Origin::Application(handle(Opened::ReadWrite, SetIdBits::Clear));
}

/// A write of the blocks from 0 on, which have these kinds, to a file of `size` bytes.
fn case(size: u64, kinds: &[RunKind]) -> (WriteRequest, FileMapping) {
    let runs: Vec<Run> = (0..).zip(kinds).map(|(logical, kind)| Run { logical, len: 1, kind: *kind }).collect();
    let request = write(0, 4096 * runs.len() as u32);
    let coverage = if let [run] = runs[..] { Coverage::One(run) } else { Coverage::Many(runs) };
    (request, FileMapping { size, inline: None, is_inline: false, privileges: Privileges::NONE, coverage })
}

/// The plans of all stages.
fn plans((request, mapping): &(WriteRequest, FileMapping), mode: Mode, needs_journal: bool) -> [Plan; 4] {
    let mapping = request.alignment.has_sectors().then_some(mapping);
    [Stage::First, Stage::NonBlocking, Stage::QuickLun, Stage::Worker]
        .map(|stage| plan(request, &Known { stage, mode, had_pages: false, mapping, needs_journal: &|| needs_journal }))
}

fn with((mut request, mut mapping): (WriteRequest, FileMapping), change: fn(&mut WriteRequest, &mut FileMapping)) -> [Plan; 4] {
    change(&mut request, &mut mapping);
    plans(&(request, mapping), Mode::Ex, false)
}

fn set_sectors(request: &mut WriteRequest, len: u32) {
    request.len = len;
    request.alignment = Alignment::LunSectors;
}

#[test]
fn data_at_the_end_is_buffered() {
    let at = |offset| write(offset, 1);
    assert_eq!([9, 10, 11].map(|offset| place_in_buffer(&at(offset), 10, 0)), [None, Some(Place::Tail), None]);
    assert_eq!([9, 10, 11].map(|offset| place_in_buffer(&at(offset), 4, 10)), [Some(Place::Tail), Some(Place::Tail), None]);
    assert_eq!(place_in_buffer(&WriteRequest { alignment: Alignment::Append, ..at(0) }, 10, 0), Some(Place::End));
    let places = [4096, 4000].map(|len| place_in_buffer(&write(4096, len), 8192, 4096));
    assert_eq!(places, [Some(Place::Holes), None], "a buffer inside the file takes only whole blocks");
}

#[test]
fn written_blocks_are_overwritten() {
    let all = [Submit, Submit, Overwrite, Overwrite];
    assert_eq!(plans(&case(4096, &[Written(9)]), Mode::Cw, false), all);
    assert_eq!(plans(&case(8192, &[Written(9), Written(5)]), Mode::Ex, false), all);
    assert_eq!(with(case(512, &[Written(9)]), |r, _| set_sectors(r, 512)), all);
    assert_eq!(with(case(4096, &[Written(9)]), |r, _| make_unprivileged(r)), all, "the file has no bits to clear");
}

#[test]
fn new_blocks_are_first_writes() {
    for kind in [Hole, Unwritten(7)] {
        assert_eq!(plans(&case(4096, &[Written(9), kind]), Mode::Ex, false), [Later, AllocatingWrite, Exclusive, AllocatingWrite]);
    }
    assert_eq!(plans(&case(4096, &[Inherited(7)]), Mode::Ex, false), [Later, AllocatingWrite, AllocatingWrite, AllocatingWrite]);
}

#[test]
fn sectors_need_no_exclusive_lock() {
    let fragmented = || case(8192, &[Written(9), Written(5)]);
    assert_eq!(with(fragmented(), |r, _| set_sectors(r, 4608)), [Submit, Submit, Overwrite, Overwrite]);
    assert_eq!(
        with(fragmented(), |r, _| r.origin = Origin::Application(handle(Opened::Direct, SetIdBits::Keep))),
        [Submit, Submit, Overwrite, Submit],
        "runs are sent in parallel"
    );
    let padded = [Later, AllocatingWrite, AllocatingWrite, AllocatingWrite];
    for kind in [Hole, Unwritten(7), Inherited(7)] {
        assert_eq!(with(case(8192, &[Written(9), kind]), |r, _| set_sectors(r, 4608)), padded);
    }
    let smaller_than_lun_sectors: fn(&mut WriteRequest, &mut FileMapping) = |request, _| {
        set_sectors(request, 4608);
        request.alignment = Alignment::GuestSectors;
    };
    assert_eq!(with(fragmented(), smaller_than_lun_sectors), padded);
}

#[test]
fn a_thread_that_waits_fills_holes_itself() {
    assert_eq!(plans(&case(8192, &[Written(9), Hole]), Mode::Ex, false), [Later, AllocatingWrite, FillHoles, AllocatingWrite]);
    assert_eq!(with(case(4096, &[Hole]), |r, _| r.batching = Batching::Alone), [Later, Later, FillHoles, FillHoles]);
    let (request, mapping) = case(4096, &[Hole]);
    let known = Known { stage: Stage::Worker, mode: Mode::Ex, had_pages: true, mapping: Some(&mapping), needs_journal: &|| false };
    assert_eq!(plan(&request, &known), FillHoles);
}

#[test]
fn everything_else_is_exclusive() {
    let all = [Later, Later, Exclusive, Exclusive];
    let written = || case(8192, &[Written(9), Written(5)]);
    assert_eq!(with(written(), |r, _| *r = write(0, 100)), all);
    assert_eq!(with(written(), |r, _| r.alignment = Alignment::Append), all);
    let clears_set_id: fn(&mut WriteRequest, &mut FileMapping) = |request, mapping| {
        make_unprivileged(request);
        mapping.privileges.set_id = true;
    };
    assert_eq!(with(written(), clears_set_id), all);
    assert_eq!(with(case(0, &[Hole]), |r, _| set_sectors(r, 512)), all, "the file grows to the middle of a block");
    assert_eq!(with(written(), |_, m| m.size = 4096), all, "a block that a crash has left behind the end");
    assert_eq!(with(case(100, &[Written(9), Hole]), |_, _| ()), all, "the last block is not full");
    assert_eq!(with(case(0, &[Hole]), |r, _| r.origin = Origin::MappedPages(Opened::ReadWrite)), all, "pages make no file longer");
    assert_eq!(with(case(0, &[Hole]), |_, m| m.is_inline = true), all);
    assert_eq!(with(case(4096, &[Inherited(7)]), |r, _| r.batching = Batching::Alone), all);
}

#[test]
fn a_write_waits_for_a_stronger_lock_or_another_thread() {
    assert_eq!(plans(&case(4096, &[Hole]), Mode::Cw, false), [Later; 4]);
    assert_eq!(plans(&case(4096, &[Written(9)]), Mode::Ex, true), [Later, Later, Overwrite, Overwrite]);
}

#[test]
fn zeroes_for_an_attached_image_need_ex_only_for_inherited_blocks() {
    let sparse = |size, kinds: &[RunKind], mode| {
        let (request, mapping) = case(size, kinds);
        plans(
            &(WriteRequest { origin: Origin::AttachmentZeroes(handle(Opened::Direct, SetIdBits::Keep)), ..request }, mapping),
            mode,
            false,
        )
    };
    assert_eq!(sparse(1 << 20, &[Hole, Unwritten(5), Written(9)], Mode::Cw), [SkipHoles; 4]);
    assert_eq!(sparse(1 << 20, &[Written(9)], Mode::Cw), [Submit, Submit, Overwrite, Overwrite]);
    assert_eq!(sparse(1 << 20, &[Hole, Inherited(5)], Mode::Cw), [Later; 4]);
    assert_eq!(sparse(1 << 20, &[Hole, Inherited(5)], Mode::Ex), [Later, Later, Later, PunchInherited]);
    assert_eq!(sparse(0, &[Hole], Mode::Ex), [Later, AllocatingWrite, Exclusive, AllocatingWrite], "the file grows");
}
