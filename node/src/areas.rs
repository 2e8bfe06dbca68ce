//! Reads the areas of the LUN in which each block stands alone.

pub(crate) use luna_lun::bad_blocks::read_around_errors;
