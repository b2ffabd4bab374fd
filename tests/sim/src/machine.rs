//! Replaces the machine's randomness and clock, so that both depend only on the seed.
//!
//! Libraries use random numbers that their caller cannot choose. The order of a hash map, the first
//! branch of a `select!`, election timeouts and salts depend on such numbers. All these numbers
//! come from `getrandom`. Code that does not use the simulation's clock calls `clock_gettime`. So
//! this module defines both functions, and the linker uses them instead of libc's.
//!
//! Invariant: two runs with the same seed get the same random numbers and the same times.
#![expect(unsafe_code, reason = "functions of libc are replaced, with libc's own signatures")]

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// When a simulation begins, in nanoseconds since the Unix epoch. It is a moment in 2026.
const START_NANOS: u64 = 1_790_000_000_000_000_000;

static NOW: AtomicU64 = AtomicU64::new(START_NANOS);

/// Each manager's clock skew, in seconds.
static CLOCK_SKEW: Mutex<BTreeMap<u64, i64>> = Mutex::new(BTreeMap::new());

thread_local! {
    /// The state of this thread's random generator. No thread uses another thread's state, so the
    /// order in which threads run makes no difference.
    static RNG_STATE: Cell<u64> = const { Cell::new(0) };
}

/// From now on, all random numbers on this thread depend only on `seed`.
pub(crate) fn seed_rng(seed: u64) {
    RNG_STATE.set(seed ^ 0x6a09_e667_f3bc_c908);
}

/// Sets how much simulated time has passed since the simulation began.
pub(crate) fn set_elapsed(elapsed: std::time::Duration) {
    NOW.store(START_NANOS + elapsed.as_nanos() as u64, Ordering::Relaxed);
}

/// The simulated time, in nanoseconds since the Unix epoch.
pub(crate) fn now() -> u64 {
    NOW.load(Ordering::Relaxed)
}

/// Offsets a manager's clock from the simulated time.
pub(crate) fn skew_clock(member: u64, seconds: i64) {
    CLOCK_SKEW.lock().unwrap().insert(member, seconds);
}

/// The time that this manager's clock shows, in nanoseconds since the Unix epoch.
pub(crate) fn clock(member: u64) -> u64 {
    let seconds = CLOCK_SKEW.lock().unwrap().get(&member).copied().unwrap_or(0);
    now().saturating_add_signed(seconds * 1_000_000_000)
}

fn random_byte() -> u8 {
    let mut rng = crate::rng::Rng::new(RNG_STATE.get());
    let byte = rng.next();
    RNG_STATE.set(byte);
    (byte >> 32) as u8
}

/// Replaces libc's `getrandom`. The bytes depend on the seed.
///
/// # Safety
/// As for libc's function: `buffer` has `len` bytes that may be written.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(
    buffer: *mut libc::c_void,
    len: libc::size_t,
    _flags: libc::c_uint,
) -> libc::ssize_t {
    for at in 0..len {
        // SAFETY: the caller gave `len` bytes that may be written.
        unsafe { buffer.cast::<u8>().add(at).write(random_byte()) };
    }
    len as libc::ssize_t
}

/// Replaces libc's `clock_gettime`. Every clock shows the simulated time.
///
/// # Safety
/// As for libc's function: `time` may be written.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(
    _clock: libc::clockid_t,
    time: *mut libc::timespec,
) -> libc::c_int {
    let now = now();
    let value = libc::timespec {
        tv_sec: (now / 1_000_000_000) as libc::time_t,
        tv_nsec: (now % 1_000_000_000) as libc::c_long,
    };
    // SAFETY: the caller gave a pointer that may be written.
    unsafe { time.write(value) };
    0
}
