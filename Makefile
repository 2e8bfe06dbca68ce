# Luna's commands. On a fresh Debian machine, run them as root: they install what they need.
#
#   make demo     shows Luna on this machine: one LUN, three hosts, a virtual machine that moves and has a snapshot
#   make install  builds and installs the program and what belongs to it, as the package does
#   make deb      builds the Debian packages luna and luna-proxmox in target/packages; make repo makes a signed apt repository of them
#   make test     all tests without a real mount, and one or two with real mounts for each promise of the README
#   make test-all everything that CI runs: also all other real mounts, a SAN, an earlier release, packages, linters, documentation
#   make bench    measures Luna, and for comparison the LUN alone and ext4 on it
#   make lint     checks formatting and runs the linter of each language; make fix corrects what the tools for Rust can correct
#
# Longer tests, described in docs/testing.md: soak, busy, linear, rounds, san, model-large, fuzz. make deny checks the dependencies.
SHELL := /bin/bash
export PATH := $(PATH):$(HOME)/.cargo/bin
.PHONY: demo test test-all built packages tests rest doc bench soak busy linear san rounds model-large fuzz lint fix build deny setup-% install deb repo

setup-%:
	@tests/setup.sh $*

build: setup-build
	cargo build -p luna

demo: setup-demo
	cargo build --release -p luna
	./target/release/luna demo $(DEMO)

lint: setup-lint
	tests/timed.sh "linters" nice -n 19 tests/lint.sh

fix: setup-build
	cargo fmt --all
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

# Each step notes how long it takes; `tests/timed.sh` prints the list. CI builds once, so it does not prepare for the next build.
TIMED := tests/timed.sh
ifdef CI
export CARGO_INCREMENTAL := 0
endif
# LUNA_BIN tells the tests of real processes which binary to run. .config/nextest.toml says what the number of threads means. The tests run from
# the lists that `built` has made, so they need no lock of cargo, and the linters can work beside them in the same directory.
LISTS := --binaries-metadata target/nextest/binaries.json --cargo-metadata target/nextest/cargo.json
NEXTEST := LUNA_BIN=$(CURDIR)/target/debug/luna cargo nextest run $(LISTS) --test-threads $(shell expr 5 '*' $$(nproc))
# Tests that need no mount, and those of tests/promises.
QUICK := not package(luna-tests) or test(/^(docs|setup|supply|tidy)::/) or test(/^($(shell sed '/^\(\#.*\)*$$/d' tests/promises | paste -sd '|'))$$/)
QUICK_TESTS = $(TIMED) "quick tests" env $(NEXTEST) --profile quick -E '$(QUICK)'
OTHER_TESTS = $(TIMED) "all other tests" env $(NEXTEST) --profile rest -E 'not ($(QUICK))'

test:
	$(TIMED) "packages for the quick tests" tests/setup.sh test
	+$(MAKE) --no-print-directory built
	$(QUICK_TESTS)

built:
	$(TIMED) "build" cargo build --workspace --tests --bin luna --locked
	mkdir -p target/nextest
	cargo nextest list --workspace --locked --list-type binaries-only --message-format json >target/nextest/binaries.json
	cargo metadata --format-version 1 --locked --filter-platform $$(rustc -vV | sed -n 's/^host: //p') >target/nextest/cargo.json

# The other packages come while the compiler works. The linters and the documentation take the processor time that the tests leave.
test-all:
	$(TIMED) "packages for the quick tests" tests/setup.sh test
	+$(MAKE) --no-print-directory -j2 built packages
	$(TIMED) "earlier release" tests/earlier.sh
	+$(MAKE) --no-print-directory -j2 tests doc

packages:
	$(TIMED) "other packages" nice tests/setup.sh test-all

tests:
	$(QUICK_TESTS)
	$(OTHER_TESTS)

# All tests that `make test` leaves out.
rest: built
	$(OTHER_TESTS)

doc: lint
	$(TIMED) "documentation" env RUSTDOCFLAGS="-D warnings" nice -n 19 cargo doc --workspace --no-deps --locked -q

# Checks the dependencies, with the newest security advisories from the network. Building the tool takes minutes, so `make test` does not do this;
# tests/tests/all/supply.rs checks bans, licences and sources there.
deny: setup-build
	cargo deny --version >/dev/null 2>&1 || cargo install cargo-deny --locked
	cargo deny check

# BENCH: options, for example "--quick --latency 1 --only dd,stat" (target/release/luna-bench run --help).
bench: setup-bench
	cargo build --release --locked -p luna -p luna-bench
	./target/release/luna-bench run $(BENCH)

# Disk files, small files and faults on three hosts for HOURS (fractions are allowed), with everything verified (docs/testing.md, "The soak").
HOURS ?= 1
soak: setup-build
	cargo build --release --locked -p luna -p luna-tests
	LUNA_BIN=$(CURDIR)/target/release/luna ./target/release/luna-soak --hours $(HOURS) $(SOAK)

# Three hosts on a slow LUN for MINUTES, on a machine that is overloaded and swaps. None may be evicted.
busy: setup-bench
	cargo build --release --locked -p luna
	LUNA_BIN=$(CURDIR)/target/release/luna tests/busy.sh $(MINUTES)

# Concurrent programs on several mounts; their histories are checked for linearizability (docs/testing.md). One run for each of SEEDS seeds.
SEEDS ?= 20
SECONDS_EACH ?= 5
linear: setup-build
	cargo build --release --locked -p luna -p luna-tests
	LUNA_BIN=$(CURDIR)/target/release/luna ./target/release/luna-linear --seeds $(SEEDS) --seconds $(SECONDS_EACH) $(if $(HOSTS),--hosts $(HOSTS)) $(LINEAR)

# Repeats the tests of real processes ROUNDS times, or until one fails.
ROUNDS ?= 20
rounds: setup-test-all built
	tests/earlier.sh
	for i in $$(seq $(ROUNDS)); do echo "round $$i"; env $(NEXTEST) -E 'package(luna-tests)' || exit 1; done

# Faults of a SAN, each for SAN_TIMES seconds, with multipath that queues and with multipath that returns errors (tests/san/README.md). Then
# the cases on NVMe (tests/nvme/README.md). Takes over an hour.
SAN_TIMES ?= 5,20,60,300
san: setup-test-all built
	cargo build --release --locked -p luna -p luna-tests
	for queues in 1 0; do SAN=$(CURDIR)/target/san SAN_luna=$(CURDIR)/target/release/luna SAN_features=$$queues SAN_times=$(SAN_TIMES) \
		tests/san/san.sh run -n 2 -s 16G tests/san/cases/faults.sh || exit 1; done
	for how in SAN_killed=1 SAN_attached=1 "SAN_killed=1 SAN_attached=1"; do env $$how SAN=$(CURDIR)/target/san SAN_luna=$(CURDIR)/target/release/luna \
		tests/san/san.sh run -n 2 -s 16G tests/san/cases/late-write.sh || exit 1; done
	SAN_rounds=20 SAN=$(CURDIR)/target/san SAN_luna=$(CURDIR)/target/release/luna tests/san/san.sh run -n 2 -s 16G tests/san/cases/power-loss.sh
	for how in "-n 2 tests/san/cases/attach-thin.sh" "-n 2 tests/san/cases/attach-two.sh" "-n 2 tests/san/cases/attach-paths.sh" \
		"-n 2 tests/san/cases/attach-killed.sh" "-n 2 tests/san/cases/attach-libvirt.sh" "-n 1 tests/san/cases/demo.sh" \
		"-n 2 tests/san/cases/removed.sh" "-n 3 tests/san/cases/together.sh" \
		"-n 1 -m 1280M tests/san/cases/attach-many.sh"; do SAN_rounds=20 SAN=$(CURDIR)/target/san SAN_luna=$(CURDIR)/target/release/luna \
		tests/san/san.sh run -s 8G $$how || exit 1; done
	for how in "SAN_nbd= attach-linear" "SAN_nbd= attach-soak" "SAN_nbd=1 attach-soak"; do set -- $$how; env $$1 SAN=$(CURDIR)/target/san \
		SAN_luna=$(CURDIR)/target/release/luna tests/san/san.sh run -n 3 -s 8G tests/san/cases/$$2.sh || exit 1; done
	env $(NEXTEST) --run-ignored only -E 'test(/^san::a_machine_that_leaves_vmware/)'
	[ -e target/nvme/initrd ] || { echo "SKIPPED: there is no NVMe guest"; exit; }; \
	export NVME=$(CURDIR)/target/nvme SAN_luna=$(CURDIR)/target/release/luna SAN_pause=50 SAN_times=14; \
	for how in "-n 3 -s 2G tests/san/cases/takeover.sh" "-n 3 -s 2G tests/san/cases/together.sh" \
		"-s 1G tests/nvme/cases/settings.sh" "-s 8G tests/san/cases/grow.sh" \
		"-s 4G tests/san/cases/replace.sh" "-n 1 -s 4G tests/san/cases/thin.sh"; do tests/nvme/nvme.sh run $$how || exit 1; done; \
	for case in late-write one-path faults attach power-loss repairs trouble no-reservations removed; do \
		tests/nvme/nvme.sh run -s 2G tests/san/cases/$$case.sh || exit 1; done; \
	for case in attach-thin attach-two attach-paths attach-killed; do \
		SAN_moves=12 SAN_stay=5 tests/nvme/nvme.sh run -s 8G tests/san/cases/$$case.sh || exit 1; done; \
	SAN_features=0 tests/nvme/nvme.sh run -s 2G tests/san/cases/faults.sh || exit 1; \
	SAN_killed=1 SAN_attached=1 tests/nvme/nvme.sh run -s 2G tests/san/cases/late-write.sh

# The models of the protocol at larger sizes; `make test` runs the small sizes. Needs a minute and a few gigabytes of memory.
model-large: setup-build
	cargo run --release --locked -q -p luna-model -- --large

# Coverage-guided fuzzing of TARGET for MINUTES, with stable Rust; docs/testing.md lists the targets. Inputs that fail are saved in
# target/fuzz/found. The instrumented build uses its own target directory, so that other builds are not repeated.
TARGET ?= mount
MINUTES ?= 10
FUZZ_HOST := $(shell rustc -vV 2>/dev/null | sed -n 's/^host: //p')
FUZZ_BIN := target/fuzz/$(FUZZ_HOST)/release/luna-fuzz
FUZZ_FLAGS := -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
	-Cllvm-args=-sanitizer-coverage-pc-table -Cllvm-args=-sanitizer-coverage-trace-compares -Ccodegen-units=1 \
	-Cdebug-assertions=on -Coverflow-checks=on
fuzz: setup-build
	RUSTFLAGS="$(FUZZ_FLAGS)" CXX=g++ CARGO_TARGET_DIR=target/fuzz cargo build --locked --release -p luna-fuzz --features libfuzzer \
		--bin luna-fuzz --target $(FUZZ_HOST)
	mkdir -p target/fuzz/found target/fuzz/corpus/$(TARGET) tests/fuzz/corpus/$(TARGET)
	cargo run -q --locked -p luna-fuzz --bin seeds -- $(TARGET) target/fuzz/corpus/$(TARGET)
	LUNA_FUZZ=$(TARGET) $(FUZZ_BIN) -max_total_time=$$(($(MINUTES) * 60)) -max_len=$(if $(filter block wire handshake members locks nbd-% control,$(TARGET)),4096,256) -timeout=30 -rss_limit_mb=2048 \
		-malloc_limit_mb=512 -print_final_stats=1 -artifact_prefix=target/fuzz/found/$(TARGET)- \
		target/fuzz/corpus/$(TARGET) tests/fuzz/corpus/$(TARGET)

# Installs all files below PREFIX (integrations/install.sh), and links for mount(8), mkfs(8) and fsck(8), which search only /sbin.
PREFIX ?= /usr/local
install: setup-build
	cargo build --release --locked -p luna
	integrations/install.sh target/release/luna $(PREFIX) $(DESTDIR)
	if [ -z "$(DESTDIR)" ]; then for name in mkfs.luna fsck.luna mount.luna umount.fuse.luna; do ln -sf $(PREFIX)/sbin/luna /sbin/$$name; done; fi

# Packages of the present commit; VERSION sets another Debian version, for example VERSION=0.1.0-2. The binary names no directory of this
# machine, so that the same commit gives the same bytes everywhere.
CARGO_HOME ?= $(HOME)/.cargo
PACKAGES := target/packages
deb: setup-deb
	RUSTFLAGS="--remap-path-prefix=$(CURDIR)=luna --remap-path-prefix=$(CARGO_HOME)=cargo" \
		cargo build --release --locked -p luna --target-dir target/deb
	rm -rf $(PACKAGES)
	integrations/debian/package.sh target/deb/release/luna $(PACKAGES) $(VERSION)
	! dpkg-deb --fsys-tarfile $(PACKAGES)/luna_*.deb | tar -xO ./usr/sbin/luna | grep -aoF -e "$(CURDIR)" -e "$(CARGO_HOME)"

# Adds these packages to the apt repository REPO, which hosts find at URL. KEY is a GPG key of yours; without KEY, a new one is used once, for a try.
REPO ?= target/repo
URL ?= file:$(abspath $(REPO))
repo: deb
	integrations/debian/repo.sh $(REPO) $(URL) "$(KEY)" $(PACKAGES)/*.deb
