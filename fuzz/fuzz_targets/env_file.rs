//! Fuzzes how `secret import` reads a .env file.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| keyhole_decoders::call("env_file", bytes));
