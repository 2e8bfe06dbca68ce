//! The parts of `tests/interface.txt` that only this crate can observe. The tests in `tests/tests/all/interface` check the other parts
//! against the real binary.

mod command_line;
mod definitions;
#[path = "../../../../tests/tests/all/interface/list.rs"]
mod list;
mod mount_options;
mod rare_output;
#[path = "../../../../tests/tests/all/interface/shape.rs"]
mod shape;
