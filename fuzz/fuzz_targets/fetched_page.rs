//! Fuzzes how the rotator reads the answer of a store.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| keyhole_decoders::call("fetched_page", bytes));
