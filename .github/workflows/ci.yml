name: CI

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          # The steps `compat` and `migrate` check out earlier releases.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v3
      - uses: Swatinem/rust-cache@v2
      # `.ci/run` installs Debian packages only as root.
      - run: sudo apt-get update && sudo apt-get install -y etcd-server etcd-client nginx
      - run: .ci/run

  repository:
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v3
        with:
          environment-name: tools
          create-args: actionlint cargo-deny
      - run: rustup toolchain install 1.100.1 --profile minimal && rustup default 1.100.1
      - uses: Swatinem/rust-cache@v2
      - run: cargo xtask test --deny-skips --step licences --step workflows --step fuzz
        shell: bash -el {0}
