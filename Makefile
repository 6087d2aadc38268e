# Shortcuts for developers. CONTRIBUTING.md says what each target needs.

.PHONY: help lab test check test-long test-bmv2 test-machines test-arm64 run-tests python-version bench book dist deb commands p4 p4-user fuzz conformance compat clean

help:
	@echo 'make lab    three gateways, three routers and two clients on this machine'
	@echo 'make test   the everyday tier: unit, property, simulation, PTF and system tests, with few seeds and small sizes'
	@echo 'make check  formatting, lints, types, the browser, the other system tests, and tests that need root or other programs'
	@echo 'make test-long  all tests, seeds and sizes, rustdoc, the package, make compat, and BMv2 and the guests if their tools are installed'
	@echo 'make test-bmv2  PTF, system tests, labs and the differential test on BMv2 (needs simple_switch_grpc on PATH)'
	@echo 'make test-machines  the package and the guides in Debian guests, with two kernels (needs root, QEMU 8 and cargo-deb)'
	@echo 'make test-arm64  the first lab, the tests of the pipeline and PTF on arm64 (needs root and QEMU)'
	@echo 'make bench  benchmarks, beside the peers that docs/benchmarks.md lists; fills that page'
	@echo '            MAPS=DIR: also evaluate path lengths, anycast groups and network coordinates on the Rocketfuel maps in DIR'
	@echo 'make book   the manual as a site in target/book/ (needs mdBook 0.5, or micromamba to install it)'
	@echo 'make dist   the files of a release in target/dist/: packages and archives for amd64 and arm64 (needs cargo-deb and micromamba)'
	@echo 'make deb    a Debian package for this system only, in target/debian/ (needs cargo-deb, and what make book needs)'
	@echo 'make conformance  compare the embedded switch with BMv2 (needs simple_switch_grpc on PATH)'
	@echo 'make compat  check that programs for all releases still compile (needs Python 3.11 and the git history)'
	@echo 'make fuzz   ten minutes of each fuzzer: of the embedded switch, of the encryption, of multicast and of i3'
	@echo 'make commands  write docs/reference/commands.md from the help of all commands'
	@echo 'make p4     recompile p4src/ into bmv2-configs/ and tofino-configs/ (needs p4c on PATH)'
	@echo 'make p4-user  compile the gateway with p4src/user.p4 into build/ (needs p4c; ARGS=--help lists the options)'

lab:
	cargo run --bin dmux -- lab $(ARGS)

# One run for `make test check`, so that it builds once and counts each test once.
test check: run-tests ; @:
run-tests: python-version
	@python3 testing/runner $(filter test check,$(MAKECMDGOALS)) $(ARGS)

test-long: python-version
	@python3 testing/runner test-long $(ARGS)

test-bmv2: python-version
	@python3 testing/runner test-long --only BMv2 --require simple_switch_grpc $(ARGS)

# An older Python cannot even import the runner.
python-version:
	@python3 -c 'import sys; sys.exit("the tests need Python 3.10 or later as python3" if sys.version_info < (3, 10) else 0)'

test-machines:
	@python3 testing/machines $(ARGS)

test-arm64:
	@python3 testing/arm64 $(ARGS)

BENCH = "$${CARGO_TARGET_DIR:-target}/release/dmux-bench"
bench:
	cargo build --release --workspace --bin dmux --bin dmux-bench
	$(BENCH) $(ARGS)
	if [ -n "$(MAPS)" ]; then for what in stretch anycast rocketfuel; do $(BENCH) $$what "$(MAPS)" || exit 1; done; fi

book:
	@python3 deploy/book $(ARGS)

dist:
	@python3 deploy/packaging/dist.py $(ARGS)

deb:
	python3 deploy/book --out "$${CARGO_TARGET_DIR:-target}/release/book"
	cargo build --release --bin dmux
	rm -rf "$${CARGO_TARGET_DIR:-target}/release/manual"
	cargo run --quiet --release --bin dmux -- manual --out "$${CARGO_TARGET_DIR:-target}/release/manual"
	cargo deb --no-build --strip -p dmux $(DEB_OPTIONS)

commands:
	cargo build --bin dmux
	"$${CARGO_TARGET_DIR:-target}/debug/dmux" manual --markdown > docs/reference/commands.md

p4:
	p4src/compile.sh

p4-user:
	@python3 p4src/build.py --user p4src/user.p4 $(ARGS)

conformance:
	cargo build --release --bin dmux-conformance
	cargo run --quiet --release --bin dmux-conformance -- stf softswitch/tests/programs --bmv2
	cargo run --quiet --release --bin dmux-conformance -- diff $(ARGS)

fuzz:
	cargo build --release --bin dmux-conformance
	for what in json packets; do \
	    cargo run --quiet --release --bin dmux-conformance -- fuzz $$what $(ARGS) || exit 1; \
	done
	DMUX_FUZZ_SECONDS=600 cargo test --quiet --release -p dmux-softswitch --test it p4runtime_oracle
	DMUX_FUZZ_SECONDS=600 cargo test --quiet --release -p dmux-host-encryption --lib tests::fuzz
	DMUX_FUZZ_SECONDS=600 cargo test --quiet --release -p dmux-frm --test it fuzz
	DMUX_FUZZ_SECONDS=600 cargo test --quiet --release -p dmux-i3 --test it fuzz

compat:
	python3 testing/compat/check.py $(ARGS)

clean:
	cargo clean
	rm -rf .venv ptf-tests/build
