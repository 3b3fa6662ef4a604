//! Cargo needs a target in every package. `Cargo.toml` says what this one is for.

fn main() {}
