//! The parsers for all data from a disk or a network. Each parser is called by a function that
//! takes any bytes.
//!
//! The fuzz targets in `fuzz/` call these functions. A test runs the functions on the corpus in
//! `fuzz/corpus`.
//!
//! Invariant: a function returns normally for every input. Some functions write the parsed value
//! again. If the written bytes are read, they must give the same value.

mod manager;
mod node;
mod programs;
mod root;
mod rotator;
mod settings;
mod shared;
mod store;

/// A function that accepts any bytes. It panics only if it finds a bug.
pub type Decoder = fn(&[u8]);

/// All functions. Each has the name of its fuzz target, which is also the name of its corpus.
pub const ALL: [(&str, Decoder); 24] = [
    ("assignment", node::assignment),
    ("audit", manager::audit),
    ("backup", manager::backup),
    ("certificate", shared::certificate),
    ("command", manager::command),
    ("compressed_audit", manager::compressed_audit),
    ("env_file", rotator::env_file),
    ("fetched_page", rotator::fetched_page),
    ("id_token", manager::id_token),
    ("identity", node::identity),
    ("key", shared::key),
    ("node_state", node::node_state),
    ("option", settings::option),
    ("other_program", programs::other_program),
    ("peer", manager::peer),
    ("proc", node::proc),
    ("root", root::root),
    ("seal", shared::seal),
    ("settings_file", settings::settings_file),
    ("snapshot", manager::snapshot),
    ("state_file", node::state_file),
    ("store", store::store),
    ("template", manager::template),
    ("text", shared::text),
];

/// Calls the function with this name.
pub fn call(name: &str, bytes: &[u8]) {
    let (_, decoder) = ALL.iter().find(|(known, _)| *known == name).expect("it is one of them");
    decoder(bytes);
}

/// Makes panics behave as in the daemons. Some calls of libraries are guarded: a panic in such a
/// call becomes an error. Any other panic prints its location and aborts the process.
pub fn panic_as_daemons_do() {
    keyhole_secmem::harden::install_panic_hook();
}

pub use root::{ROOT_KEY, re_sign};

/// Splits an input into pieces. Each piece begins with its length: two bytes, little-endian.
pub fn pieces(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = bytes.split_first_chunk()?;
        let length = usize::from(u16::from_le_bytes(*length)).min(rest.len());
        let (piece, rest) = rest.split_at(length);
        bytes = rest;
        Some(piece)
    })
}

/// Joins pieces to one input, so that [`pieces`] can split it again.
pub fn joined<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for piece in pieces {
        let length = u16::try_from(piece.len()).expect("seeds are small");
        bytes.extend_from_slice(&length.to_le_bytes());
        bytes.extend_from_slice(piece);
    }
    bytes
}
