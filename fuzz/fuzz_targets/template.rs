//! Fuzzes how a manager reads a template, and fills it with a value.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| keyhole_decoders::call("template", bytes));
