//! Builds the launcher as a static program, which `keyhole` embeds.
//!
//! Cargo cannot link one program of a build statically, or make it an input of another. So this
//! calls rustc itself (docs/decisions.md#launcher).

use std::env;
use std::error::Error;
use std::process::Command;

const FLAGS: [&str; 6] = [
    "--edition=2024",
    "-Copt-level=s",
    "-Ccodegen-units=1",
    "-Cpanic=abort",
    "-Cstrip=symbols",
    "-Ctarget-feature=+crt-static",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=../../launcher/src");
    let out = env::var("OUT_DIR")?;
    let library = format!("{out}/libkeyhole_launcher.rlib");
    rustc(&["src/lib.rs", "--crate-type=rlib", "--crate-name=keyhole_launcher", "-o", &library])?;
    let dependency = format!("--extern=keyhole_launcher={library}");
    rustc(&["src/main.rs", "-Clto", &dependency, "-o", &format!("{out}/keyhole-launch")])
}

fn rustc(arguments: &[&str]) -> Result<(), Box<dyn Error>> {
    let sources = std::fs::canonicalize("../../launcher")?;
    let target = env::var("TARGET")?;
    let mut command = Command::new(env::var("RUSTC")?);
    command.current_dir(&sources).args(FLAGS).args(["--target", &target]).args(arguments);
    // Packages are reproducible only without the builder's directories.
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS")?;
    command.args(flags.split('\x1f').filter(|flag| flag.starts_with("--remap-path-prefix=")));
    command.arg(format!("--remap-path-prefix={}=/launcher", sources.display()));
    // A native build uses `cc`, because the packages' linker, zig, cannot link glibc statically.
    if target != env::var("HOST")?
        && let Ok(linker) = env::var("RUSTC_LINKER")
    {
        command.arg(format!("-Clinker={linker}"));
    }
    if !command.status()?.success() {
        return Err("cannot build the launcher; it needs the static C library (Debian: libc6-dev, Fedora: glibc-static)".into());
    }
    Ok(())
}
