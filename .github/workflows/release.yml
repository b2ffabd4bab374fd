name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  # The checksums are reproducible only with the same compiler.
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  packages:
    name: Packages, image, chart and checksums
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: sudo apt-get update && sudo apt-get install -y podman python3-venv
      - run: dpkg-query --show gcc binutils libc6-dev dpkg
      - run: scripts/package
      - uses: actions/upload-artifact@v4
        with:
          name: keyhole-${{ github.ref_name }}-${{ runner.arch }}
          path: |
            target/packages/keyhole*
            target/packages/SHA256SUMS
          if-no-files-found: error
