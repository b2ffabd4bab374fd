//! Fuzzes how `--format`, proxy settings and `/etc/default/keyhole` are read.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| keyhole_decoders::call("option", bytes));
