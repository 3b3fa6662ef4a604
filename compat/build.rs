//! Turns the frozen programs on when `cargo xtask compat` has generated them.
//!
//! With a feature instead, a build with `--all-features` would need the git history.

fn main() {
    println!("cargo::rustc-check-cfg=cfg(frozen_programs)");
    println!("cargo::rerun-if-env-changed=FROZEN_PROGRAMS");
    if std::env::var_os("FROZEN_PROGRAMS").is_some() {
        println!("cargo::rustc-cfg=frozen_programs");
    }
}
