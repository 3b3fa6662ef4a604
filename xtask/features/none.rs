//! Cargo needs a target in every package. `Cargo.toml` says what this package is for.

fn main() {}
