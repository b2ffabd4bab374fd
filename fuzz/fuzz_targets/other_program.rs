//! Fuzzes how the requests and output of other programs are read.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| keyhole_decoders::call("other_program", bytes));
