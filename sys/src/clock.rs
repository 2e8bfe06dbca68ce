//! The wall clock of this machine. Luna's leases do not use it, but the times of files come from it.

/// Whether a time daemon keeps the clock right, according to the kernel. `None`: the kernel does not tell.
pub fn is_synchronized() -> Option<bool> {
    // SAFETY: the struct has only integers, and zero is a valid value for each.
    let mut state: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer leads to a live struct, which the kernel fills during the call. With `modes` 0 the call changes no clock.
    let answer = unsafe { libc::adjtimex(&raw mut state) };
    (answer >= 0).then_some(state.status & libc::STA_UNSYNC == 0)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_kernel_tells() {
        assert!(super::is_synchronized().is_some());
    }
}
