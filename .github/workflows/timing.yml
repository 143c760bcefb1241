# The tests that assert on elapsed time or inject random faults. A busy runner can fail them, so they block no merge.
name: timing

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # The version of release.yml.
  RUST: "1.95.0"

jobs:
  timing:
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-latest, macos-latest]
        python: ["3.11", "3.14"]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 90
    env:
      # Each crate is built once.
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: constraints.txt
      - run: rustup toolchain install "$RUST" --profile minimal && rustup default "$RUST"
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.python }}
          cache-on-failure: true
      - if: runner.os == 'Linux'
        run: sudo apt-get update && sudo apt-get install --yes redis-server prometheus
      - if: runner.os == 'macOS'
        run: brew install valkey
      - run: make test-timing PYTHON=python
