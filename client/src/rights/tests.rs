//! Compares the rights of copies with the access check of acl(5), for random sources and gates.

use super::*;

/// No name service knows these, so nothing is assumed about their groups.
const USERS: [u32; 2] = [3_900_001, 3_900_002];
const GROUPS: [u32; 2] = [3_900_011, 3_900_012];

fn random_rights(rng: &mut fastrand::Rng) -> Rights {
    let mut acl = Acl::of_mode(rng.u32(..0o1000));
    if rng.bool() {
        acl.mask = Some(rng.u32(..8));
        acl.users.insert(USERS[rng.usize(..2)], rng.u32(..8));
        acl.groups.insert(GROUPS[rng.usize(..2)], rng.u32(..8));
    }
    Rights::new(0, GROUPS[rng.usize(..2)], 0, acl)
}

fn permissions(rights: &Rights, uid: u32, groups: &[u32]) -> u32 {
    let acl = rights.acl();
    let of_groups = acl.groups.iter().chain([(&rights.gid, &acl.group)]).filter(|(gid, _)| groups.contains(gid));
    let matched = acl.users.get(&uid).copied().or(of_groups.map(|(_, granted)| *granted).reduce(|one, other| one | other));
    let passes = rights.gates.iter().all(|gate| permissions(gate, uid, groups) & SEARCH != 0);
    if passes { matched.map_or(acl.other, |granted| acl.masked(granted)) } else { 0 }
}

#[test]
fn no_copy_grants_what_its_source_denies() {
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..5000 {
        let source = random_rights(&mut rng).behind([random_rights(&mut rng)]);
        let present = [random_rights(&mut rng)];
        let copy = source.for_copy_behind(&present).behind(present);
        let plain = Rights::new(0, copy.gid, 0, Acl::of_mode(copy.plain_mode())).behind(copy.gates.clone());
        let regrouped = Rights::new(0, GROUPS[rng.usize(..2)], 0, copy.acl_for_other_group()).behind(copy.gates.clone());
        for uid in USERS {
            for groups in [&[][..], &GROUPS[..1], &GROUPS[1..], &GROUPS] {
                for result in [&copy, &plain, &regrouped] {
                    let gained = permissions(result, uid, groups) & !permissions(&source, uid, groups);
                    assert_eq!(gained, 0, "{uid} in {groups:?}: {source:?} has become {result:?}");
                }
            }
        }
        assert_eq!(source.for_copy_behind(&source.gates).behind(source.gates.clone()), source);
        assert_eq!(Acl::decode(&source.acl().encode()), Some(source.acl()));
        assert_eq!(serde_json::from_value::<Rights>(serde_json::json!(source)).expect("rights"), source);
    }
}

#[test]
fn the_group_bits_of_an_earlier_release_may_be_a_mask() {
    for (stored, restored) in [(0o660, 0o600), (0o664, 0o644), (0o755, 0o755), (0o750, 0o700)] {
        let rights: Rights = serde_json::from_value(serde_json::json!({ "uid": 1, "gid": 2, "mode": stored })).expect("rights");
        assert_eq!(rights.mode(), restored);
    }
}
