//! Fuzzes how a node reads the files in which it keeps its evidence.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| keyhole_decoders::call("state_file", bytes));
