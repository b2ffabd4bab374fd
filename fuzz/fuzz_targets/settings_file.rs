//! Fuzzes how configuration files are read.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| keyhole_decoders::call("settings_file", bytes));
