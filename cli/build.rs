//! Links the unoptimised program at a fixed address.
//!
//! It has over 300,000 relocations, which otherwise take much of the time of a short command. Optimised
//! builds stay position-independent, so the program that people install keeps its address randomisation.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("OPT_LEVEL").is_ok_and(|level| level == "0") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
