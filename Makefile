# How to build, try, test and measure the project. A fresh machine needs a Rust toolchain, a C linker and Python 3.11
# or newer; everything else goes into .venv, target and dist. `make` alone says what there is.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
PIP := $(BIN)/python -m pip --quiet --disable-pip-version-check
# constraints.txt pins every tool, so that a new release cannot break a check. Most modules are never imported, so
# compiling them all at installation is wasted time.
INSTALL := $(PIP) install --constraint constraints.txt --no-compile
STAGE := tools/stage

# What the wheel is made of. A stamp newer than all of it means that there is nothing to build.
SOURCES := Cargo.toml build.rs $(wildcard Cargo.lock) pyproject.toml $(wildcard README.md LICENSE THIRD-PARTY.txt) \
  $(shell find src python -type f -not -path '*/__pycache__/*' -not -name '*.so')

# cargo asks this interpreter what to link against when the Python side is on.
export PYO3_PYTHON := $(abspath $(BIN)/python)

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
# Targets run one at a time, also under `make -j`, because tests must not compete with a compiler. Only the targets given to
# $(IN_PARALLEL) overlap.
ifndef PARALLEL
.NOTPARALLEL:
endif
IN_PARALLEL := --no-print-directory --jobs=3 PARALLEL=1
IN_ORDER := --no-print-directory
.PHONY: help demo check test bench bench-nodes bench-threads beside simulate faults collide mutants fuzz docs wheel release-check constraints clean tools \
  lint lint-python lint-rust clippy check-python test-rust test-timing test-python test-simulators build-rust-tests \
  build-free-threaded test-free-threaded

help:
	@echo "make demo      build the package, install it into .venv and run it on real input"
	@echo "make check     for everyday work: lints, types, Rust tests, fast Python tests and $(SEEDS_CHECKED) seeds, on a quick build"
	@echo "make test      what CI runs: every lint, every test and $(SEEDS_TESTED) seeds, on the release build"
	@echo "make test-free-threaded  the part of make test that runs without the GIL; needs python3.14t"
	@echo "make lint      formatting, lints and types only"
	@echo "make bench     compare the speed with the fastest Python peers; BENCH=--quick for a short run"
	@echo "make bench-nodes  measure in-process nodes: threads, compression, snapshots, whole-cache calls"
	@echo "make bench-threads  measure how reads scale with threads on free-threaded Python"
	@echo "make beside    compare with lru_cache, cachetools, diskcache and Redis clients, also under load"
	@echo "make simulate  run the seeded fault simulation; SEEDS=1000000 for a long run"
	@echo "make faults    inject faults into real servers (kill, pause, flush, network partition); MINUTES=30"
	@echo "make collide   run Rust tests and the simulator with 3-bit key hashes, so that keys collide"
	@echo "make mutants   mutation testing: break one rule at a time and expect a failure"
	@echo "make fuzz      fuzz the nodes and the decoders; needs nightly Rust and cargo-fuzz"
	@echo "make docs      build the documentation site into target/site; it can be read offline"
	@echo "make wheel     build the release wheel into dist"
	@echo "make release-check  build the release files and test them on every CPython found"
	@echo "make constraints  pin the newest versions of the test, lint and docs tools in constraints.txt"
	@echo "make clean     remove everything that was built, including .venv"
	@echo "To use another Python than python3:  make clean demo PYTHON=python3.12"

demo: $(VENV)/installed
	@$(BIN)/python -m distributed_consistent_cache demo

# Seeds of each simulator.
SEEDS_CHECKED := 1000
SEEDS_TESTED := 20000

# The quick build is installed here and found through PYTHONPATH. .venv only ever holds the release build.
QUICK := target/quick-package

check: | tools
	@$(STAGE) --begin
	@$(MAKE) $(IN_PARALLEL) $(QUICK)/installed lint-python clippy build-rust-tests
	@$(MAKE) $(IN_ORDER) test-rust check-python
	@$(STAGE) --report
	@cat $(VENV)/left-out
	@echo "== the quick check passed; make test runs the slow tests too"

# Runs a command on idle CPU time only. Empty where the system cannot do that. On a busy machine, pass `IDLE=`.
IDLE := $(shell setsid chrt --idle 0 true 2>/dev/null && echo tools/idle)

# `make test` builds each crate once, so incremental state and debug information would only cost time.
test: export CARGO_INCREMENTAL := 0
test: export CARGO_PROFILE_DEV_DEBUG := false

# The release build ends with minutes of link-time optimisation on one core. The other builds use the idle cores.
# The timing tests mostly wait, and the simulators use that time.
test: | tools
	@$(STAGE) --begin
	@$(MAKE) $(IN_PARALLEL) dist/.built lint-python lint-rust build-rust-tests build-free-threaded
	@$(MAKE) $(IN_ORDER) $(VENV)/installed test-rust
	@$(MAKE) $(if $(IDLE),$(IN_PARALLEL) --output-sync=target,$(IN_ORDER)) test-simulators test-timing
	@$(MAKE) $(IN_ORDER) test-python test-free-threaded
	@$(STAGE) --report
	@cat $(VENV)/left-out
	@echo "== all checks and tests passed"

# The peers have an environment of their own. Some need Python 3.14, on which the abi3 wheel runs too.
PEERS := target/peers

bench: dist/.built $(PEERS)/made
	@$(PEERS)/venv/bin/python -m pip --quiet --disable-pip-version-check install --force-reinstall --no-deps dist/*.whl
	@PATH="$$PATH:$(abspath $(PEERS))/conda/bin" $(PEERS)/venv/bin/python benches/peers.py $(BENCH)

# The same extension without statistics, to measure what they cost.
WITHOUT_STATISTICS := target/without-statistics/release/libdistributed_consistent_cache

bench-nodes: $(VENV)/installed
	@cargo build --quiet --release --no-default-features --features python --target-dir target/without-statistics
	@for end in so dylib; do if [ -e "$(WITHOUT_STATISTICS).$$end" ]; then \
	  cp -f "$(WITHOUT_STATISTICS).$$end" target/without-statistics/_core.abi3.so; fi; done
	@WITHOUT_STATISTICS=target/without-statistics/_core.abi3.so $(BIN)/python benches/bench.py $(BENCH)
	@$(BIN)/python benches/holds.py

# What it is measured beside has an environment of its own: none of that is needed to build or to test.
BESIDE := target/beside

beside: $(VENV)/installed $(BESIDE)/made
	@$(BESIDE)/bin/python -m pip --quiet --disable-pip-version-check install --force-reinstall --no-deps dist/*.whl
	@$(BESIDE)/bin/python benches/beside.py $(if $(findstring --quick,$(BENCH)),--quick)
	@$(BESIDE)/bin/python benches/cluster.py $(if $(findstring --quick,$(BENCH)),--quick)
	@$(BESIDE)/bin/python benches/fleet_load.py
	@$(BESIDE)/bin/python benches/awaited.py
	@$(BESIDE)/bin/python benches/near.py
	@$(BESIDE)/bin/python benches/fanout.py

simulate: $(VENV)/installed
	@$(BIN)/python -m distributed_consistent_cache simulate --seeds $(or $(SEEDS),10000) --first-seed $(or $(FIRST_SEED),0)

faults: $(VENV)/installed $(VENV)/dev-tools
	@PYTHONPATH=tests_py $(BIN)/python -m fleet.days --minutes $(or $(MINUTES),30) --seed $(or $(SEED),1)

# Keys that share a hash are rare; here nearly all do. A build of its own, which takes a minute or two. Tests with tens of
# thousands of keys are left out: what looks for one of them looks at thousands. So are those of the order in which keys were
# used, which is that of their hashes.
COLLIDING := clocks:: compression:: expiry:: lattice:: node_memory:: node_operations:: rare_cases:: rebalancing:: \
  replication_faults:: scans:: signing:: simulation:: snapshot:: timestamp_ties:: typed_values:: unique_dots:: values::

collide: tools
	@echo "== cargo test: Rust tests where keys collide"
	@cargo test --quiet --test tests_rs --features few-hashes -- $(COLLIDING) \
	  --skip hundred_thousand_entries --skip restore_interrupted_by_close --skip lru_order_is \
	  --skip smaller_cache_restores
	@echo "== simulator: $(or $(SEEDS),1000) seeds where keys collide"
	@cargo run --quiet --profile simulation --features few-hashes --example simulate -- \
	  $(or $(FIRST_SEED),0) $(or $(SEEDS),1000)

# The whole list: an hour or two on two cores, most of it for the simulator.
mutants: $(VENV)/dev-tools
	@$(BIN)/python tests_rs/mutants.py $(MUTANTS)

# How long each fuzz target runs, in seconds, and which are run.
SECONDS_EACH ?= 60
FUZZ_TARGETS ?= node_operations values pickles snapshots served resp records

fuzz:
	@rustc +nightly --version >/dev/null 2>&1 || { \
	  echo "Fuzzing needs the nightly toolchain: rustup toolchain install nightly" >&2; exit 1; }
	@cargo fuzz --version >/dev/null 2>&1 || { \
	  echo "Fuzzing needs cargo-fuzz: cargo install cargo-fuzz" >&2; exit 1; }
	@$(PYTHON) fuzz/seeds.py
	@for target in $(FUZZ_TARGETS); do \
	  echo "== cargo fuzz: $$target, $(SECONDS_EACH) s"; \
	  words=fuzz/dictionaries/$$target.txt; \
	  cargo +nightly fuzz run $(FUZZ_WITH) $$target -- -max_len=4096 -timeout=5 -max_total_time=$(SECONDS_EACH) \
	    -verbosity=0 -print_final_stats=1 $$(test -e $$words && echo -dict=$$words) || exit 1; \
	done

# It is for systems with a C library as new as here, or newer: docs/building.md.
wheel: dist/.built
	@ls dist/*.whl

lint: lint-python lint-rust

lint-python: $(VENV)/dev-tools
	@$(STAGE) "ruff: lints" $(BIN)/ruff check --quiet .
	@$(STAGE) "ruff: format" $(BIN)/ruff format --quiet --check --diff .
	@$(STAGE) "mypy: types" $(BIN)/mypy
	@$(STAGE) "mutants: each still applies" sh -c '$(BIN)/python tests_rs/mutants.py --list >/dev/null'

clippy: $(VENV)/made
	@$(STAGE) "rustfmt" cargo fmt --check
	@$(STAGE) "clippy: with the Python binding" cargo clippy --quiet --all-targets --features python -- -D warnings

lint-rust: clippy
	@$(STAGE) "clippy: without the Python binding" cargo clippy --quiet --all-targets -- -D warnings
	@$(STAGE) "cargo check: the fuzz targets" \
	  cargo check --quiet --manifest-path fuzz/Cargo.toml --no-default-features --target-dir target

build-rust-tests: | tools
	@$(STAGE) "cargo: build the Rust tests" cargo test --quiet --no-run --lib --tests

test-rust: | tools
	@if cargo nextest --version >/dev/null 2>&1; then \
	  $(STAGE) "nextest: Rust tests" cargo nextest run --cargo-quiet --lib --tests; \
	else \
	  $(STAGE) "cargo test: Rust tests (cargo-nextest is not installed)" cargo test --quiet --lib --tests; \
	fi
	@$(STAGE) "cargo test: examples in the Rust documentation" cargo test --quiet --doc

# $(call simulators,SEEDS,WRAPPER)
define simulators
	@$(STAGE) "simulator: $(1) seeds of nodes" $(2) $(BIN)/python -m distributed_consistent_cache simulate --seeds $(1)
	@$(STAGE) "simulator: $(1) seeds of servers" $(2) $(BIN)/python -m distributed_consistent_cache simulate --fleet --seeds $(1)
	@$(STAGE) "simulator: $(1) seeds of deployments" $(2) $(BIN)/python -m distributed_consistent_cache simulate --deployment --seeds $(1)
endef

# Many tests wait for a server or a timer, so one worker per core would leave the cores idle.
WORKERS ?= $(shell echo $$(($$(getconf _NPROCESSORS_ONLN) + 3)))
# Without cached bytecode, each worker and each program that a test starts would compile its modules again.
PYTEST := PYTHONDONTWRITEBYTECODE= LEFT_OUT=$(VENV)/left-out $(BIN)/python -m pytest --durations=10

# $(call timing-tests,CONDITION) and $(call other-tests,CONDITION): the Python tests whose markers meet the condition.
define timing-tests
	@rm -f $(VENV)/left-out
	@$(STAGE) "pytest: timing tests, one at a time" env $(PYTEST) -m "timing $(1)"
endef

define other-tests
	@$(STAGE) "stubtest: _core.pyi matches the native module" $(BIN)/python -m mypy.stubtest distributed_consistent_cache._core
	@$(STAGE) "pytest: other tests, $(WORKERS) workers" env $(PYTEST) -m "not timing $(1)" --numprocesses $(WORKERS)
endef

check-python: export PYTHONPATH := $(abspath $(QUICK)/site)
check-python: $(QUICK)/installed $(VENV)/dev-tools
	$(call simulators,$(SEEDS_CHECKED))
	$(call timing-tests,and not slow)
	$(call other-tests,and not slow)

test-simulators: $(VENV)/installed
	$(call simulators,$(SEEDS_TESTED),$(IDLE))

test-timing: $(VENV)/installed $(VENV)/dev-tools
	$(call timing-tests)

test-python: $(VENV)/installed $(VENV)/dev-tools
	$(call other-tests)

# Free-threaded Python has another ABI, so it needs its own build and environment.
PYTHON_FREE_THREADED ?= python3.14t
FREE := target/free-threaded
HAS_FREE := $(shell $(PYTHON_FREE_THREADED) --version 2>/dev/null)
FREE_PIP := $(FREE)/venv/bin/python -m pip --quiet --disable-pip-version-check
FREE_MATURIN := env PYO3_PYTHON=$(abspath $(FREE))/venv/bin/python $(BIN)/maturin build --quiet --target-dir $(FREE) \
  --interpreter $(FREE)/venv/bin/python
# The stress tests, and the contract tests that use threads most, on in-process nodes. The rest would take too long.
FREE_CONTRACT := threads batches everyday_calls get_or_compute hot_values stats values_that_change
FREE_TESTS := -m "not timing" -k "not (fleet or database or cluster or awaited)" tests_py/face/test_parallel_reads.py \
  $(FREE_CONTRACT:%=tests_py/contract/test_%.py)

ifdef HAS_FREE
build-free-threaded: $(FREE)/installed

test-free-threaded: $(FREE)/installed
	@$(STAGE) "pytest: without the GIL" env PYTHONDONTWRITEBYTECODE= LEFT_OUT=$(VENV)/left-out \
	  PYTHONPATH=$(abspath $(FREE))/site $(FREE)/venv/bin/python -m pytest --durations=10 --numprocesses 2 $(FREE_TESTS)
else
build-free-threaded:

test-free-threaded: $(VENV)/made
	@echo "== left out: the tests without the GIL: there is no $(PYTHON_FREE_THREADED) (conda-forge: python-freethreading;" \
	  "or set PYTHON_FREE_THREADED)" | tee -a $(VENV)/left-out
endif

bench-threads: $(FREE)/made $(VENV)/build-tools
	@rm -rf $(FREE)/dist
	@$(FREE_MATURIN) --release --out $(FREE)/dist
	@$(FREE_PIP) install --force-reinstall $(FREE)/dist/*.whl cachebox moka-py
	@$(FREE)/venv/bin/python benches/threads.py $(BENCH)

release-check: $(VENV)/build-tools
	@$(INSTALL) --group release && $(BIN)/python tools/release_check.py

docs: $(VENV)/docs-tools
	@echo "== mkdocs: target/site/index.html"
	@NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build --quiet

# One resolution for every supported Python and platform. uv does not reuse the old pins, because it writes to stdout.
RESOLVE := $(BIN)/uv pip compile --quiet --system-certs --universal --python-version 3.11 --no-header --no-annotate

constraints: $(VENV)/made
	@$(PIP) install --upgrade uv
	@echo "# The versions of the tools that build, test and check the project. Generated by: make constraints" >$(VENV)/constraints
	@$(RESOLVE) --group pinned >>$(VENV)/constraints
	@$(RESOLVE) --group suites --no-deps >>$(VENV)/constraints
	@mv $(VENV)/constraints constraints.txt

clean:
	rm -rf target fuzz/target dist $(VENV) .hypothesis .mypy_cache .pytest_cache .ruff_cache
	find python tests_py benches -name __pycache__ -type d -prune -exec rm -rf {} +

# ---- what the targets above stand on: each stamp is made once and again when what it depends on has changed

tools:
	@command -v cargo >/dev/null || { \
	  echo "cargo is not on PATH. Install Rust with rustup, then try again." >&2; exit 1; }
	@command -v $(PYTHON) >/dev/null || { \
	  echo "$(PYTHON) is not on PATH. Python 3.11 or newer is needed: make PYTHON=/path/to/python3.11" >&2; exit 1; }
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { \
	  echo "$(PYTHON) is too old. Python 3.11 or newer is needed: make PYTHON=/path/to/python3.11" >&2; exit 1; }

$(VENV)/docs-tools: $(VENV)/made pyproject.toml constraints.txt
	@echo "== .venv: the tools that build the documentation site"
	@$(INSTALL) --group docs
	@touch $@

$(VENV)/made: | tools
	@echo "== .venv: a virtual environment with $$($(PYTHON) --version)"
	@rm -rf $(VENV)
	@$(PYTHON) -m venv $(VENV)
	@# Dependency groups came with pip 25.1.
	@$(PIP) install --constraint constraints.txt 'pip>=25.1'
	@touch $@

$(VENV)/build-tools: $(VENV)/made pyproject.toml constraints.txt
	@echo "== .venv: the tools that build the wheel"
	@$(INSTALL) --group build
	@touch $@

$(VENV)/dev-tools: $(VENV)/build-tools
	@$(STAGE) ".venv: the tools that test and check" $(INSTALL) --group dev
	@$(STAGE) ".venv: uwsgi, if it compiles here" sh -c '$(INSTALL) --group uwsgi >$(VENV)/uwsgi.log 2>&1 || true'
	@touch $@

# Uses an installed Python 3.14, or else one from conda-forge with Valkey, or else $(PYTHON) with fewer peers.
$(PEERS)/made: pyproject.toml | tools
	@echo "== $(PEERS): the peers of make bench"
	@rm -rf $(PEERS)
	@if python3.14 --version >/dev/null 2>&1; then python=python3.14; \
	elif command -v micromamba >/dev/null && \
	  micromamba create -y -q -p $(abspath $(PEERS))/conda -c conda-forge python=3.14 valkey-server; then \
	  python=$(PEERS)/conda/bin/python; \
	else python=$(PYTHON); fi; \
	$$python -m venv $(PEERS)/venv
	@$(PEERS)/venv/bin/python -m pip --quiet --disable-pip-version-check install --upgrade 'pip>=25.1'
	@$(PEERS)/venv/bin/python -m pip --quiet --disable-pip-version-check install --group peers
	@touch $@

$(BESIDE)/made: pyproject.toml | tools
	@echo "== $(BESIDE): other caches, to measure beside"
	@rm -rf $(BESIDE)
	@$(PYTHON) -m venv $(BESIDE)
	@$(BESIDE)/bin/python -m pip --quiet --disable-pip-version-check install --upgrade 'pip>=25.1'
	@$(BESIDE)/bin/python -m pip --quiet --disable-pip-version-check install --group beside
	@touch $@

$(FREE)/made: constraints.txt | tools
	@test -n "$(HAS_FREE)" || { \
	  echo "There is no $(PYTHON_FREE_THREADED). Install it, or set PYTHON_FREE_THREADED=/path/to/python" >&2; exit 1; }
	@echo "== $(FREE): a virtual environment with free-threaded $(HAS_FREE)"
	@$(PYTHON_FREE_THREADED) -m venv --clear $(FREE)/venv
	@$(FREE_PIP) install --constraint constraints.txt --no-compile hypothesis pytest pytest-xdist
	@touch $@

$(FREE)/installed: $(FREE)/made $(VENV)/build-tools $(SOURCES)
	@rm -rf $(FREE)/wheel $(FREE)/site
	@$(STAGE) "maturin: the free-threaded build" $(FREE_MATURIN) --profile unoptimised --out $(FREE)/wheel \
	  --compression-method stored
	@$(BIN)/python -m zipfile --extract $(FREE)/wheel/*.whl $(FREE)/site
	@touch $@

dist/.built: $(VENV)/build-tools $(SOURCES)
	@rm -rf dist
	@# cargo shows its progress to a person and keeps quiet in a log.
	@quiet=--quiet; if [ -t 2 ]; then quiet=; fi; \
	$(STAGE) "maturin: the release wheel (the first time takes a few minutes)" \
	  $(BIN)/maturin build $$quiet --release --out dist --interpreter $(BIN)/python
	@touch $@

$(VENV)/installed: dist/.built
	@echo "== .venv: the wheel is installed"
	@$(PIP) install --force-reinstall --no-deps dist/*.whl
	@touch $@

$(QUICK)/installed: $(VENV)/build-tools $(SOURCES)
	@rm -rf $(QUICK)
	@$(STAGE) "maturin: the quick build" $(BIN)/maturin build --quiet --profile quick --out $(QUICK) --interpreter $(BIN)/python
	@$(BIN)/python -m zipfile --extract $(QUICK)/*.whl $(QUICK)/site
	@touch $@
