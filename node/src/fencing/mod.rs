//! The methods that keep the writes of a failed host away from the LUN.
//!
//! [`fencer`] tries them in order: at the [`target`] (also [`qmp`]), then by a program (`switch_off`), then by time.

pub mod error;
pub mod fencer;
pub mod qmp;
mod switch_off;
pub mod target;
