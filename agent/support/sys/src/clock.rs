//! The state of the system's clock.

/// Whether the kernel's clock follows a time server. All programs that do this tell the kernel how accurate it is. Not
/// all clear the flag `STA_UNSYNC`, because that lets the kernel write the time to the hardware clock.
#[allow(unsafe_code)]
pub fn is_clock_synchronized() -> Option<bool> {
    // SAFETY: the structure consists of integers, for which zero is valid.
    let mut clock: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: the structure outlives the call. Without modes, the kernel changes nothing but the structure.
    let result = unsafe { libc::adjtimex(&raw mut clock) };
    // The kernel's estimate of the error has this limit of 16 seconds after the boot, and again when no time server has
    // set the clock for hours.
    (result >= 0).then_some(clock.maxerror < 16_000_000)
}
