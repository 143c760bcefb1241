# The checks that block no merge: `make test-slow` is long, and a busy runner can fail it.
name: timing

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # The version of release.yml.
  RUST: "1.100.1"

jobs:
  timing:
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-latest, macos-latest]
        python: ["3.11", "3.14"]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 150
    env:
      # Each crate is built once.
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v7
        with:
          # `make test-slow` builds the previous release from the history.
          fetch-depth: 0
      - uses: actions/setup-python@v7
        with:
          # The last one is `python`.
          python-version: |
            3.14t
            3.15
            ${{ matrix.python }}
          cache: pip
          cache-dependency-path: tools/constraints.txt
      - run: rustup toolchain install "$RUST" --profile minimal && rustup default "$RUST"
      - run: rustup target add aarch64-apple-darwin x86_64-pc-windows-msvc
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.python }}
          cache-on-failure: true
      - if: runner.os == 'Linux'
        run: sudo apt-get update && sudo apt-get install --yes redis-server prometheus
      - if: runner.os == 'macOS'
        run: brew install valkey
      - run: make test-slow PYTHON=python
