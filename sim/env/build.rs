//! Stops a build without `--cfg madsim` with one message, instead of an error for each use of madsim.
//!
//! madsim has its simulator, and the dependencies of that, behind this flag and behind no feature. A package cannot set
//! a flag for its dependency.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var_os("CARGO_CFG_MADSIM").is_none() {
        println!(
            "cargo::error=the simulator needs the compiler flag `--cfg madsim`. In a project of your own, add the lines \
             `[build]` and `rustflags = [\"--cfg\", \"madsim\"]` to .cargo/config.toml, as a checkout has them, and \
             do not export RUSTFLAGS, which replaces them. To install, put RUSTFLAGS='--cfg madsim' before `cargo install`"
        );
    }
}
