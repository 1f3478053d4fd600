//! Links release builds with `packaging/code-layout.ld`.

use std::env;

fn main() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/code-layout.ld");
    println!("cargo::rerun-if-changed=packaging/code-layout.ld");
    // Not every linker reads scripts, and only custom flags choose another one than LLD or GNU ld.
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    let has_usual_linker = !flags.contains("-fuse-ld") && !flags.contains("--ld-path");
    if has_usual_linker && env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        println!("cargo::rustc-link-arg-bins=-Wl,-T,{script}");
    }
}
