//! `scripts/soak` runs the same tests as `scripts/test`, but exhaustively.

/// Whether to try all cases, even if that takes hours (`KEYHOLE_SOAK`).
pub fn is_soak() -> bool {
    std::env::var_os("KEYHOLE_SOAK").is_some()
}
