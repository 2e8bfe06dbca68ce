//! Maps are moved, extended and refused.

use super::*;
use crate::geometry;

const VOLUME: VolumeId = [5; 16];

fn volume(mib: u64) -> (Superblock, Map) {
    let mut sb = geometry::plan(mib << 20, 4).expect("large enough");
    sb.lun_id = [1; 16];
    let map = Map::of_one_lun(&sb, "/dev/a");
    map.check(0).expect("valid");
    (sb, map)
}

/// The map with one more LUN of this size.
fn with_lun(map: &Map, mib: u64, state: u32) -> (Map, usize) {
    let mut next = map.next();
    let n = (0..MAX_LUNS).find(|n| next.luns[*n].state == LUN_NONE).expect("a free number");
    next.luns[n] = LunEntry { id: [n as u8 + 1; 16], blocks: mib * 256, state, into: 0, since: 0, name: name_field("/dev/b") };
    (next, n)
}

#[test]
fn on_one_lun_each_address_stays_where_it_is() {
    let (sb, map) = volume(1000);
    for block in [0, 7, sb.copy_block, sb.journal_start, sb.ag_start + 5, sb.space_end() - 1] {
        let part = map.part(block, 1).expect("mapped");
        assert_eq!((part.address(part.entry.first), part.blocks), (block, 1));
    }
    let all = map.parts(sb.journal_start, sb.space_end() - sb.journal_start).expect("mapped");
    assert_eq!(all.len(), 1, "pieces that are neighbours on the LUN are one part");
    let last = map.part(sb.total_blocks - 1, 1).expect("the last copy");
    assert_eq!(last.address(last.entry.first), LAST_COPY_BLOCK);
    assert!(sb.space_end() == sb.total_blocks - 1 || map.part(sb.space_end(), 1).is_none());
}

#[test]
fn a_map_round_trips_and_an_old_half_is_rejected() {
    let (sb, map) = volume(3000);
    let blocks = map.encode(VOLUME, &sb);
    assert_eq!(Map::count_blocks(&blocks[0], VOLUME, &sb, 1), Ok(blocks.len() as u64));
    assert_eq!(Map::decode(&blocks, VOLUME, &sb, 1).as_ref(), Ok(&map));
    assert!(Map::decode(&blocks, VOLUME, &sb, 3).is_err() && Map::decode(&blocks[..1], VOLUME, &sb, 1).is_err());
    let label = Label::read(&map.label(VOLUME, Some(0))).expect("a label");
    assert_eq!((label.number, label.id(), label.luns[0].name()), (Some(0), Some([1; 16]), "/dev/a".into()));
    assert_eq!(Label::read(&map.label(VOLUME, None)).expect("a label").id(), None);
    assert_eq!(Label::read(&Block::zeroed()), None);
}

#[test]
fn everything_moves_to_another_lun() {
    let (_, map) = volume(1000);
    let (known, to) = with_lun(&map, 1100, LUN_KNOWN);
    let mut map = known.next();
    (map.luns[to].state, map.luns[0].state, map.luns[0].into) = (LUN_USED, LUN_LEAVING, to as u32 + 1);
    assert!(known.may_follow(&map) && known.may_follow(&known.next()));
    let (chunks, mut steps) = (map.entries.len() as u64, 0);
    while let Some(next) = map.advanced(100) {
        next.check(0).expect("valid");
        assert!(map.may_follow(&next), "{steps}");
        (map, steps) = (next, steps + 1);
    }
    assert_eq!((map.chunks_on(0), map.chunks_on(to), usize::from(map.front.first.lun)), (0, chunks, to));
    assert!(!map.is_moving() && map.luns[0].state == LUN_NONE && steps > 5);
}

#[test]
fn a_lun_without_free_places_gets_nothing() {
    let (_, map) = volume(1000);
    let (mut map, to) = with_lun(&map, 100, LUN_USED);
    map.luns[0].state = LUN_LEAVING;
    let free = map.free_places();
    let next = map.advanced(usize::MAX).expect("some pieces move");
    assert_eq!((next.chunks_on(to), next.free_places()), (free, 0));
}

#[test]
fn neighbouring_maps_must_agree() {
    let (_, map) = volume(1000);
    let (mut map, to) = with_lun(&map, 1100, LUN_USED);
    map.luns[0].state = LUN_LEAVING;
    let filling = map.advanced(3).expect("moves");
    let switched_over = filling.advanced(0).expect("moves");
    let gone = switched_over.advanced(0).expect("moves");
    let named = |m: &Map, version| Map { version, ..m.clone() };
    assert!(!filling.may_follow(&named(&gone, filling.version + 1)), "the old place is still read by some");
    assert!(!map.may_follow(&named(&switched_over, map.version + 1)), "the new place was never filled");
    assert!(!map.may_follow(&named(&map, map.version + 2)));
    // the old place of one chunk becomes the place of another one at once
    let mut reused = gone.clone();
    reused.entries[9].second = Place { flags: WRITTEN | FILLING, ..switched_over.entries[0].second };
    assert!(!switched_over.may_follow(&reused) && reused.check(0).is_ok());
    reused.entries[8].second = reused.entries[9].second;
    assert!(reused.check(0).is_err(), "two pieces have one place");
    assert_eq!(usize::from(filling.entries[0].second.lun), to);
}

#[test]
fn pieces_of_a_stripe_take_turns() {
    let (sb, map) = volume(1000);
    let (map, b) = with_lun(&map, 1000, LUN_USED);
    let (map, c) = with_lun(&map, 1000, LUN_USED);
    let more = map.extended(&[b, c], true, Map::room(&sb)).expect("more space");
    more.check(0).expect("valid");
    assert!(map.may_follow(&more));
    let begin = map.start + ((map.entries.len() as u64).next_multiple_of(2) << map.shift);
    let luns: Vec<u8> = (0..6).map(|mib| more.part(begin + mib * 256, 1).expect("mapped").entry.first.lun).collect();
    assert_eq!(luns, [b as u8, c as u8, b as u8, c as u8, b as u8, c as u8]);
    // every address has a place of its own
    let mut seen = BTreeSet::new();
    for block in (more.start..more.blocks - 1).step_by(64) {
        let part = more.part(block, 1).expect("mapped");
        assert!(seen.insert((part.entry.first.lun, part.address(part.entry.first))), "{block}");
    }
    for n in [0, map.entries.len() + 2, more.entries.len() - 1] {
        for mib in 0..more.chunk_blocks() / 256 {
            let part = more.part(more.address_in(n, mib), 1).expect("mapped");
            assert_eq!((part.entry, part.at), (more.entries[n], mib * 256));
        }
    }
    assert_eq!(more.extended(&[b, c], true, Map::room(&sb)), None);
}

#[test]
fn an_entry_is_filling_only_until_its_copy_is_complete() {
    let (_, map) = volume(1000);
    let (mut map, _) = with_lun(&map, 1100, LUN_USED);
    map.luns[0].state = LUN_LEAVING;
    let filling = map.advanced(1).expect("moves");
    let copied = filling.advanced(0).expect("moves");
    assert_eq!([&map, &filling, &copied].map(|map| map.entries[0].is_filling()), [false, true, false]);
}

/// A map with more entries than its region holds would overwrite the other half or the mailboxes.
#[test]
fn an_extension_stripes_only_on_request_and_stays_within_the_room_of_the_map() {
    let (_, map) = volume(1000);
    let (map, b) = with_lun(&map, 1000, LUN_USED);
    let (map, c) = with_lun(&map, 1000, LUN_USED);
    let stripes_on = |luns: &[usize], stripe, room: usize| {
        let extended = map.extended(luns, stripe, room as u64).expect("more space");
        assert_eq!(extended.entries.len(), room);
        extended.entries.iter().filter(|entry| entry.first.stripe > 0).count()
    };
    let aligned = map.entries.len().next_multiple_of(2);
    assert_eq!(stripes_on(&[b, c], true, aligned + 4), 4);
    assert_eq!(stripes_on(&[b, c], true, aligned + 5), 4);
    assert_eq!(stripes_on(&[b, c], false, aligned + 4), 0);
    // Without stripes, the LUNs are filled evenly.
    let even = map.extended(&[b, c], false, map.entries.len() as u64 + 10).expect("more space");
    assert_eq!((even.chunks_on(b), even.chunks_on(c)), (5, 5));
}

/// Without its stripe width, a moved chunk would be read at other offsets than it was written.
#[test]
fn a_striped_piece_keeps_its_stripe_width_when_it_moves() {
    let place = |lun, flags, stripe| Place { mib: 64, lun, flags, stripe, zero: 0 };
    let filling = Entry { first: place(0, READ | WRITTEN, 2), second: place(1, WRITTEN | FILLING, 0) };
    assert_eq!(filling.switched_over(), Entry { first: place(1, READ | WRITTEN, 2), second: place(0, WRITTEN, 0) });
}

#[test]
fn a_new_volume_uses_all_its_luns_and_needs_room_for_the_journals_on_the_first() {
    let (sb, _) = volume(2000);
    let map_with_first = |blocks| Map::of_luns(&sb, &[([7; 16], blocks, "/dev/a".into()), ([8; 16], 256_000, "/dev/b".into())], false);
    let map = map_with_first(200_000).expect("large enough");
    map.check(0).expect("valid");
    assert_eq!((map.version, map.free_places(), map.number_of(&[7; 16]), map.number_of(&[8; 16])), (1, 0, Some(0), Some(1)));
    assert_eq!(map_with_first(sb.ag_start), None);
}
