# Builds the release files, and tests each wheel on its target system. On a tag such as v0.5.0 it publishes them.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  # Pinned, so that a new version of a tool cannot stop a release. tools/constraints.txt pins the Python tools.
  RUST: "1.100.1"
  MATURIN: v1.17.3
  CARGO_DENY: "0.19.0"
  PYTHONS: |
    3.14t
    3.11
    3.12
    3.13
    3.14

jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUST" --profile minimal && rustup default "$RUST"
      - name: The tag is the version
        if: github.ref_type == 'tag'
        run: test "${GITHUB_REF_NAME#v}" = "$(cargo pkgid dcc-py | sed 's/.*@//')"
      - uses: actions/setup-python@v7
        with:
          python-version: ${{ env.PYTHONS }}
      # Only this job has a cache. The wheels that are published are built from nothing but the sources.
      - uses: Swatinem/rust-cache@v2
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny@${{ env.CARGO_DENY }}
      # Without this database, `make release-check` would leave the advisories out.
      - run: cargo-deny fetch --config tools/deny.toml db
      - run: sudo apt-get update && sudo apt-get install --yes redis-server
      - run: python tools/pypi_readme.py
      - run: make release-check PYTHON=python
      - uses: actions/upload-artifact@v7
        with:
          name: sdist
          path: target/release-check/dist/*.tar.gz

  wheels:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { system: ubuntu-latest, target: x86_64-unknown-linux-gnu, manylinux: "2_28" }
          - { system: ubuntu-24.04-arm, target: aarch64-unknown-linux-gnu, manylinux: "2_28" }
          - { system: ubuntu-latest, target: x86_64-unknown-linux-musl, manylinux: musllinux_1_2 }
          - { system: ubuntu-24.04-arm, target: aarch64-unknown-linux-musl, manylinux: musllinux_1_2 }
          - { system: macos-15-intel, target: x86_64-apple-darwin }
          - { system: macos-latest, target: aarch64-apple-darwin }
    runs-on: ${{ matrix.system }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: ${{ env.PYTHONS }}
      - run: python tools/pypi_readme.py
      - uses: PyO3/maturin-action@v1
        with:
          maturin-version: ${{ env.MATURIN }}
          rust-toolchain: ${{ env.RUST }}
          target: ${{ matrix.target }}
          manylinux: ${{ matrix.manylinux }}
          args: --profile published --locked --compatibility pypi --out dist
      # The stable ABI does not cover free-threaded Python.
      - uses: PyO3/maturin-action@v1
        with:
          maturin-version: ${{ env.MATURIN }}
          rust-toolchain: ${{ env.RUST }}
          target: ${{ matrix.target }}
          manylinux: ${{ matrix.manylinux }}
          args: --profile published --locked --compatibility pypi --out dist --interpreter python3.14t
      - name: Try it on each Python
        if: ${{ !contains(matrix.target, 'musl') }}
        run: |
          python -m pip install --constraint tools/constraints.txt pip
          python -m pip install --constraint tools/constraints.txt --group build --group release
          python tools/release_check.py dist/*.whl
      - name: Try it on Alpine
        if: contains(matrix.target, 'musl')
        run: |
          docker run --rm --volume "$PWD/dist:/dist" python:3.14-alpine \
            sh -c 'pip install --no-index /dist/*-abi3-*.whl && dccache demo'
      - uses: actions/upload-artifact@v7
        with:
          name: wheel-${{ matrix.target }}
          path: dist/*.whl

  windows:
    runs-on: windows-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        id: oldest
        with:
          python-version: "3.11"
      - uses: actions/setup-python@v7
        id: free-threaded
        with:
          python-version: "3.14t"
      - uses: actions/setup-python@v7
        with:
          python-version: "3.14"
      - run: python tools/pypi_readme.py
      - uses: PyO3/maturin-action@v1
        with:
          maturin-version: ${{ env.MATURIN }}
          rust-toolchain: ${{ env.RUST }}
          target: x86_64-pc-windows-msvc
          args: --profile published --locked --compatibility pypi --out dist
      - uses: PyO3/maturin-action@v1
        with:
          maturin-version: ${{ env.MATURIN }}
          rust-toolchain: ${{ env.RUST }}
          target: x86_64-pc-windows-msvc
          args: --profile published --locked --compatibility pypi --out dist --interpreter ${{ steps.free-threaded.outputs.python-path }}
      - name: Try it on the oldest Python, the newest and the free-threaded one
        shell: bash
        env:
          OLDEST: ${{ steps.oldest.outputs.python-path }}
          FREE_THREADED: ${{ steps.free-threaded.outputs.python-path }}
        run: |
          for python in "$(cygpath "$OLDEST")" python "$(cygpath "$FREE_THREADED")"; do
            "$python" -m pip install --no-index --find-links dist distributed-consistent-cache
            "$python" -m pip install --constraint tools/constraints.txt pytest
            "$python" tools/try_on_windows.py
            "$python" -m distributed_consistent_cache demo
          done
      - uses: actions/upload-artifact@v7
        with:
          name: wheel-x86_64-pc-windows-msvc
          path: dist/*.whl

  publish:
    if: github.ref_type == 'tag'
    needs: [check, wheels, windows]
    runs-on: ubuntu-latest
    environment: pypi
    permissions:
      # Trusted publishing: PyPI verifies this workflow's identity, so there is no password.
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          path: dist
          merge-multiple: true
      - uses: pypa/gh-action-pypi-publish@release/v1
