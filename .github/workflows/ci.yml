name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

env:
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  full-suite:
    name: ${{ matrix.part }}, as root
    strategy:
      fail-fast: false
      matrix:
        part: [unprivileged, tests 1/3, tests 2/3, tests 3/3, others]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cargo/registry
            ~/.cargo/bin/cargo-nextest
            target/debug
          key: root-${{ env.RUSTUP_TOOLCHAIN }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run ${{ matrix.part }}
      - name: Let the cache read what root has built
        run: sudo chown -R "$(id -u)" ~/.cargo target

  macos:
    name: The client on macOS
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo run --locked -p keyhole-commands -- context ls
