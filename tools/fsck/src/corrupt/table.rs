//! Table of damage: for each code the function that makes it, and the codes that may appear with it.
//!
//! Invariant: each code has a row; otherwise this file does not compile.

use super::Injection::{self, Cannot, Made};
use super::{blocks, cluster, dirs, files, groups, quotas, versions};
use crate::check::Code::{self, *};

macro_rules! injections {
    ($($name:ident $injection:expr;)*) => {
        impl Code {
            /// How the damage of this code is made.
            pub fn injection(self) -> Injection {
                match self { $($name => $injection,)* }
            }
        }
    };
}

// code, function, codes that may appear too
injections! {
    B01 Made(blocks::torn, &[]);
    B02 Made(blocks::wiped, &[]);
    B03 Made(blocks::other_kind, &[]);
    B04 Made(blocks::other_volume, &[]);
    B05 Made(blocks::misdirected, &[]);
    B06 Made(blocks::other_owner, &[]);
    B07 Made(blocks::future, &[]);
    B08 Cannot("only errors of a mounted volume have this code");
    B09 Cannot("it needs a LUN that returns errors");
    C01 Made(cluster::beat, &[]);
    C02 Made(cluster::register, &[]);
    C03 Made(cluster::record, &[]);
    C04 Made(cluster::chain, &[]);
    C05 Made(cluster::mail, &[]);
    C06 Made(cluster::member, &[]);
    C07 Made(cluster::fenced, &[]);
    C08 Made(cluster::no_such_slot, &[]);
    C09 Made(cluster::ahead, &[]);
    D01 Made(dirs::record, &[U07]);
    D02 Made(dirs::hash, &[]);
    D03 Made(dirs::order, &[]);
    D04 Made(dirs::bounds, &[]);
    D05 Made(dirs::level, &[]);
    D06 Made(dirs::keys, &[D04]);
    D07 Made(dirs::bad_target, &[U07]);
    D08 Made(dirs::generation, &[]);
    D09 Made(dirs::kind, &[]);
    D10 Made(dirs::parent, &[]);
    D11 Made(dirs::count, &[]);
    D12 Made(dirs::second_name, &[D10, U07]);
    E01 Made(files::overlap, &[]);
    E02 Made(files::outside, &[]);
    E03 Made(files::no_length, &[U03]);
    E04 Made(files::extent_flags, &[]);
    E05 Made(files::bounds, &[]);
    E06 Made(files::level, &[]);
    E07 Made(files::keys, &[E05]);
    F01 Cannot("only errors of a mounted volume have this code");
    G01 Made(groups::shape, &[]);
    G02 Made(groups::free, &[]);
    G03 Made(groups::free_meta, &[]);
    G04 Made(groups::first_segment, &[U05, G03]);
    G05 Made(groups::own, &[]);
    G06 Made(groups::tail, &[]);
    G07 Made(groups::in_use_but_free, &[U06]);
    G08 Made(groups::empty, &[]);
    G09 Made(groups::unknown, &[]);
    I01 Made(files::layout, &[]);
    I02 Made(files::mode, &[D09]);
    I03 Made(files::flags, &[]);
    I04 Made(files::size, &[]);
    I05 Made(files::blocks, &[]);
    I06 Made(files::freed, &[U03, U04]);
    I07 Made(files::attributes, &[]);
    I08 Made(files::attribute_twice, &[]);
    I09 Made(files::invalid_acl, &[]);
    J01 Made(cluster::journal_gap, &[J04, J05]);
    J02 Made(cluster::journal_image, &[J04, J05]);
    J03 Made(cluster::journal_header, &[]);
    J04 Made(cluster::journal_of_free_slot, &[J05]);
    J05 Made(cluster::journal_dirty, &[C06, C07]);
    J06 Made(cluster::journal_ahead, &[]);
    L01 Made(dirs::links, &[]);
    L02 Made(files::links, &[]);
    P01 Made(files::no_links, &[]);
    P02 Made(dirs::orphan_unmarked, &[]);
    P03 Made(dirs::orphan_slot, &[]);
    P04 Made(dirs::orphan_links, &[]);
    P05 Made(dirs::orphan_named, &[P01]);
    P06 Made(dirs::orphan_name, &[]);
    P07 Made(dirs::orphan_full, &[D11]);
    Q01 Made(quotas::used, &[]);
    Q02 Made(quotas::missing, &[]);
    Q03 Made(quotas::inherited, &[]);
    Q04 Made(quotas::other_directory, &[]);
    S01 Made(blocks::copy_gone, &[]);
    S02 Made(blocks::copy_old, &[]);
    S03 Cannot("it is found before the volume is opened; overwrite both ends of the LUN");
    S04 Cannot("it is found before the volume is opened; use wipefs or sfdisk");
    U01 Made(files::shared, &[U03]);
    U02 Made(groups::used_marked_free, &[]);
    U03 Made(groups::data_leak, &[]);
    U04 Made(groups::meta_leak, &[]);
    U05 Made(groups::first_segment, &[G04, G03]);
    U06 Made(groups::data_as_meta, &[G03]);
    U07 Made(dirs::unnamed, &[V01]);
    U08 Made(blocks::torn, &[B01]);
    V01 Made(versions::children, &[]);
    V02 Made(versions::inherited_block_free, &[U02]);
    V03 Made(versions::empty_entry, &[V04]);
    V04 Made(versions::missing_entry, &[]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_without_a_function_have_a_reason() {
        for code in Code::ALL {
            match code.injection() {
                Cannot(why) => assert!(why.len() > 10, "{code}: the reason is missing"),
                Made(_, with) => assert!(!with.contains(code), "{code} is in its own list"),
            }
        }
    }
}
