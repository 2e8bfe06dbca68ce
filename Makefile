# Luna's commands. On a fresh Debian host, run them as root: they install what they need. CONTRIBUTING.md and docs/internals/testing.md have details.
#
#   make demo          shows Luna on this host: three mounts of one LUN, and a VM that migrates, survives a daemon crash and fails over to a second site
#   make install       builds Luna and installs the same files as the package
#   make deb           builds the Debian packages luna and luna-proxmox in target/packages; make repo makes a signed apt repository of them
#   make dist          builds a binary for glibc 2.17 and later, as an archive with an installer and as RPMs, in target/dist
#   make csi-image     builds the container image of the Kubernetes CSI driver in target/packages
#   make test          proves each feature of the README once, on real mounts (tests/promises)
#   make test-unit     all tests without a real mount: unit tests, models and simulations
#   make test-all      both, and the other real mounts, the SAN guests, the CSI calls, the previous release, packages, linters and the manual
#   make test-release  everything: also the slow tests, test-kubernetes, test-xen, test-first-day, test-dist, test-old-kernel, model-large and san. Takes most of a working day on two cores, and can be continued
#   make bench         measures Luna, and for comparison the bare LUN and ext4 on it
#   make book          builds the searchable manual in target/book, and checks its links
#   make manual        rewrites the pages of the manual that are generated from the source code
#   make lint          checks formatting and runs the linter of each language; make fix applies what rustfmt and clippy can correct
#
# Open-ended tests: soak, busy, linear, rounds, fuzz. make fstests FSTESTS=DIR runs a built fstests tree. make deny checks the dependencies.
SHELL := /bin/bash
export PATH := $(HOME)/.cargo/bin:$(PATH)
.PHONY: demo test test-unit test-all test-release test-esxi test-proxmox test-csi test-kubernetes test-old-kernel test-xen test-first-day built packages tests safety clippy rest doc book manual bench bench-csi bench-micro bench-san soak busy linear san rounds model-large fuzz fstests lint fix build deny setup-% install deb dist test-dist repo csi-image

setup-%:
	@tests/setup.sh $*

# A first build is a quarter faster with these settings. Plain Cargo commands are faster after an edit.
export CARGO_INCREMENTAL ?= 0
# One code generation unit takes the least CPU time, but keeps only one core busy for each crate.
export CARGO_PROFILE_DEV_CODEGEN_UNITS ?= $(shell [ "$$(nproc)" -le 2 ] && echo 1 || echo 16)
# The compiler's allocator, jemalloc, is faster with transparent huge pages.
export MALLOC_CONF ?= thp:always,metadata_thp:always
# Optimizing takes half of the compile time, and only the longer suites win that back. Cargo keeps both builds.
demo test: export CARGO_PROFILE_DEV_OPT_LEVEL ?= 0
# With --workspace, the dependencies get the same features as for the tests, which then reuse this build.
BUILD_LUNA := cargo build --workspace --bin luna

build: setup-build
	$(BUILD_LUNA)

demo: setup-demo
	$(BUILD_LUNA) --locked
	./target/debug/luna demo $(DEMO)

lint: setup-lint
	tests/timed.sh "linters" tests/idle.sh tests/lint.sh

fix: setup-build
	cargo fmt --all
	cargo clippy --workspace --all-targets --features luna-tests/mounts --fix --allow-dirty --allow-staged

# Each step notes how long it takes; `tests/timed.sh` prints the list.
TIMED := tests/timed.sh
SUBMAKE = $(MAKE) --no-print-directory
# Runs a command, and ends with the lists of skipped tests and retried guests.
SUMMARY := tests/summary.sh

test:
	$(TIMED) "packages for the quick tests" tests/setup.sh test
	$(TIMED) "build of the tests with real mounts" tests/nextest.sh build-mounts
	$(SUMMARY) $(TIMED) "features of the README" tests/nextest.sh promises

test-unit: setup-test built
	$(SUMMARY) bash -c '$(TIMED) "unit tests" tests/nextest.sh unit; unit=$$?; \
		$(TIMED) "unit tests that need root or programs" tests/nextest.sh ignored test-unit && exit $$unit'

built:
	$(TIMED) "build" tests/nextest.sh build

# The other packages are downloaded while the compiler works. The linters use the CPU time that the tests leave.
test-all:
	$(TIMED) "packages for the quick tests" tests/setup.sh test
	+$(SUBMAKE) -j2 built packages
	$(TIMED) "previous release" tests/earlier.sh
	+$(SUMMARY) $(SUBMAKE) -j2 tests book lint

# Skips what has already passed on this source. RELEASE: options, for example "--only Xen" or --report (.ci/release.py --help).
test-release:
	+$(SUMMARY) .ci/release.py $(RELEASE)

# Reads datastores that ESXi has written. They are not in the repository: LUNA_VMFS names their directory (docs/internals/testing.md).
test-esxi: setup-test built
	tests/nextest.sh ignored $@

# Runs luna-proxmox-selftest over ssh on a real cluster: LUNA_PVE=node1,node2 (docs/proxmox-selftest.md).
test-proxmox: setup-test built
	tests/nextest.sh ignored $@

# Tests the calls of the CSI driver on real mounts, without Kubernetes.
test-csi: setup-test-all built
	$(SUMMARY) $(TIMED) "CSI calls" tests/nextest.sh run -E 'package(luna-tests) and test(/^csi::|^san::the_csi_driver/)'

# Runs real Xen guests on two mounts, in an emulated host (tests/xen/README.md). LUNA_BIN names another binary.
test-xen: setup-test
	[ -n "$(LUNA_BIN)" ] || $(BUILD_LUNA) --locked
	tests/xen/run.sh

# Follows docs/first-cluster.md on two emulated hosts with iSCSI, multipath and AppArmor (docs/internals/testing.md). LUNA_BIN names another binary.
test-first-day: setup-test-all
	[ -n "$(LUNA_BIN)" ] || cargo build --release --locked -p luna
	LUNA_BIN=$(or $(LUNA_BIN),target/release/luna) tests/first-day/run.sh emulated

# Runs the conformance suites on Linux 5.10, or on another kernel: OLD_KERNEL="--kernel BZIMAGE" (docs/internals/conformance.md).
test-old-kernel: setup-test-all built
	tests/old-kernel/run.sh $(OLD_KERNEL)

# Runs the CSI driver under two real kubelets (tests/kubernetes/README.md). LUNA_BIN and LUNA_CSI_BIN name other binaries.
test-kubernetes: setup-kubernetes
	[ -n "$(LUNA_BIN)" ] || $(BUILD_LUNA) --locked
	[ -n "$(LUNA_CSI_BIN)" ] || tests/nextest.sh build-csi
	tests/csi/run.sh --late-moves
	tests/kubernetes/run.sh

packages:
	$(TIMED) "other packages" nice tests/setup.sh test-all

tests:
	+$(SUBMAKE) --assume-old=built test-unit; unit=$$?; $(TIMED) "tests with real mounts" tests/nextest.sh mounts && exit $$unit

# CI runs these two side by side (.ci/gate).
safety:
	$(TIMED) "unit tests and safety tests" tests/nextest.sh gate
	$(TIMED) "unit tests that need root or programs" tests/nextest.sh ignored test-unit

clippy:
	$(TIMED) "clippy" tests/idle.sh tests/lint.sh clippy

# The tests with real mounts that `make test` leaves out.
rest: built
	$(SUMMARY) $(TIMED) "all other tests" tests/nextest.sh rest

# tests/setup.sh installs mdBook in target/mdbook unless a suitable one is on PATH.
book: setup-book
	PATH="$(CURDIR)/target/mdbook/bin:$$PATH" sh -c 'mdbook build && mdbook build docs/internals'
	python3 tests/book/check_links.py target/book

# Rewrites the pages of the manual that are generated from the source code. A unit test checks that they are current.
manual: built
	LUNA_MANUAL_UPDATE=1 tests/nextest.sh run -E 'test(the_generated_pages_are_current)'

doc: lint book
	$(TIMED) "documentation" env RUSTDOCFLAGS="-D warnings" tests/idle.sh cargo doc --workspace --no-deps --locked -q

# Checks the dependencies, with the newest security advisories from the network. Building the tool takes minutes, so `make test-unit` does not do this;
# tests/tests/all/supply.rs checks bans, licences and sources there.
deny: setup-build
	cargo deny --version >/dev/null 2>&1 || cargo install cargo-deny --locked
	cargo deny check

# BENCH: options, for example "--quick --latency 1 --only dd,stat" or "--only data-path --lanes 4" (target/release/luna-bench run --help).
bench: setup-bench
	cargo build --release --locked -p luna -p luna-bench
	./target/release/luna-bench run $(BENCH)

# Prints the cost of a cached lock, and of messages and handshakes between hosts, with the build of the tests.
bench-micro: setup-test built
	tests/nextest.sh ignored $@ --no-capture

# Prints the times of the CSI driver's calls, and its memory with 1,000 claims, with the build of the tests.
bench-csi: setup-test-all
	$(BUILD_LUNA) --locked
	tests/nextest.sh build-csi
	tests/csi/run.sh --bench

# Compares Luna with LVM, qcow2, OCFS2 and GFS2 behind QEMU, then measures attached images on iSCSI (docs/reference/performance.md).
# With options, such as BENCH_SAN="--quick --lanes 4", only the first part runs. LUNA_BIN names another binary.
bench-san: setup-test-all
	[ -n "$(LUNA_BIN)" ] || cargo build --release --locked -p luna -p luna-bench
	tests/bench/guest/run.sh $(BENCH_SAN)
	[ -n "$(BENCH_SAN)" ] || $(SUMMARY) tests/san/bench.sh

# Disk files, small files and faults on three hosts for HOURS (fractions are allowed), with everything verified (docs/internals/testing.md, "The soak").
HOURS ?= 1
soak: setup-build
	cargo build --release --locked -p luna -p luna-tests
	LUNA_BIN=$(CURDIR)/target/release/luna tests/contain.sh target/release/luna-soak --hours $(HOURS) $(SOAK)

# Three hosts on a slow LUN for MINUTES, on a machine that is overloaded and swaps. None may be evicted.
busy: setup-bench
	cargo build --release --locked -p luna
	LUNA_BIN=$(CURDIR)/target/release/luna tests/busy.sh $(MINUTES)

# Concurrent programs on several mounts; their histories are checked for linearizability (docs/internals/testing.md). One run for each of SEEDS seeds.
SEEDS ?= 20
SECONDS_EACH ?= 5
linear: setup-build
	cargo build --release --locked -p luna -p luna-tests
	LUNA_BIN=$(CURDIR)/target/release/luna tests/contain.sh target/release/luna-linear --seeds $(SEEDS) --seconds $(SECONDS_EACH) $(if $(HOSTS),--hosts $(HOSTS)) $(LINEAR)

# The generic tests of the built fstests tree FSTESTS; TESTS selects some, for example "001 @acl" (docs/internals/conformance.md).
fstests: setup-fstests
	cargo build --release --locked -p luna
	LUNA_BIN=$(CURDIR)/target/release/luna tests/fstests/run.sh "$(FSTESTS)" $(TESTS)

# Repeats the tests of real processes ROUNDS times, or until one fails.
ROUNDS ?= 20
rounds: setup-test-all built
	tests/earlier.sh
	for i in $$(seq $(ROUNDS)); do echo "round $$i"; $(SUMMARY) tests/nextest.sh run -E 'package(luna-tests)' || exit 1; done

# Faults of a SAN, each for SAN_TIMES seconds, with multipath that queues and with multipath that returns errors (tests/san/README.md). Then
# the cases on NVMe (tests/nvme/README.md). Takes over an hour.
SAN_TIMES ?= 5,20,60,300
SAN_GUESTS ?= san nvme
san: setup-test-all setup-older-libvirt built
	cargo build --release --locked -p luna -p luna-tests
	$(SUMMARY) bash -c 'status=0; \
		[ -z "$(filter san,$(SAN_GUESTS))" ] || tests/san/long.sh $(SAN_TIMES) || status=1; \
		[ -z "$(filter nvme,$(SAN_GUESTS))" ] || tests/nvme/long.sh $(SAN_TIMES) || status=1; \
		exit $$status'

# The models of the protocol at larger sizes; `make test-unit` runs the small sizes. Needs a minute and a few gigabytes of memory.
model-large: setup-build
	cargo run --release --locked -q -p luna-model -- --large

# Coverage-guided fuzzing of TARGET for MINUTES; tests/fuzz/src/target/mod.rs lists the targets.
TARGET ?= mount
MINUTES ?= 10
fuzz: setup-build
	tests/fuzz/run.sh $(TARGET) $(MINUTES)

# Installs all files below PREFIX (integrations/install.sh), and links for mount(8), mkfs(8) and fsck(8), which search only /sbin.
# In this host's /usr, the archive's installer does that, because it spares a package's files.
PREFIX ?= /usr
install: setup-build
	cargo build --release --locked -p luna
ifeq ($(DESTDIR):$(PREFIX),:/usr)
	integrations/portable/installer.sh --binary target/release/luna
else
	integrations/install.sh target/release/luna $(PREFIX) $(DESTDIR)
	if [ -z "$(DESTDIR)" ]; then for name in mkfs.luna fsck.luna mount.luna mount.fuse.luna umount.fuse.luna; do ln -sf $(PREFIX)/sbin/luna /sbin/$$name; done; fi
endif

# Packages of the present commit; VERSION sets another Debian version, for example VERSION=0.6.0-2.
PACKAGES := target/packages
deb: setup-deb
	integrations/debian/build.sh $(PACKAGES) $(VERSION)

# The same for other distributions; VERSION is an RPM version with its release, in the same form.
DIST := target/dist
dist: setup-dist
	integrations/portable/build.sh $(DIST) $(VERSION)

# Installs the results of `make dist` in throwaway copies of this host, and runs the binary on glibc 2.17.
test-dist: dist setup-test-dist
	tests/dist/run.sh $(DIST)

# Adds the Debian packages to the apt repository REPO, which hosts find at URL. KEY is a GPG key of yours; without KEY, a new one is used once, for a try.
REPO ?= target/repo
URL ?= file:$(abspath $(REPO))
repo: deb
	integrations/debian/repo.sh $(REPO) $(URL) "$(KEY)" $(PACKAGES)/*.deb

# The image of the CSI driver, as an archive for skopeo, podman or ctr. LUNA_CSI_BIN names another binary. `make deb` empties the directory.
csi-image: setup-csi-image
	[ -n "$(LUNA_CSI_BIN)" ] || cargo build --release --locked -p luna-csi
	integrations/kubernetes/image.sh "$(or $(LUNA_CSI_BIN),target/release/luna-csi)" $(PACKAGES)
