# Each target checks its prerequisites first, and can be repeated.

CARGO   ?= cargo
NAME    ?= lab
PROFILE ?= $(if $(filter chaos,$@),optimized,$(if $(filter dist-static artifacts image next test-arm64,$@),release,dev))
# Exported, because cargo's own configuration may name another directory.
export CARGO_TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)
TARGET  := $(CARGO_TARGET_DIR)
OUTPUT   = $(if $(filter dev,$(PROFILE)),debug,$(PROFILE))
BIN      = $(TARGET)/$(OUTPUT)
STATIC   = $(TARGET)/$(shell rustc --print host-tuple)/release
# Without the programs that only tests use.
PROGRAM_PACKAGES := $(addprefix -p trellis-,cli control-plane lab netd node-agent shim)
# Builds run as the user; only the steps that create namespaces run as root. trellis-lab calls sudo itself.
ROOT    := $(if $(filter 0,$(shell id -u)),,sudo --preserve-env=HOME,PATH,TRELLIS_CONFIG,TRELLIS_LAB_DIR)
# For downloads of Debian packages as root.
FETCH   := $(if $(ROOT),sudo --preserve-env=http_proxy --preserve-env=https_proxy --preserve-env=no_proxy --preserve-env=TMPDIR)
CONFORMANCE_SETTINGS := E2E_TEST,E2E_IMAGES,E2E_REGISTRY_IMAGE,E2E_PROCS,E2E_SKIP,E2E_TIMEOUT,E2E_DUAL_STACK,E2E_LABELS,TRELLIS_PATIENCE
UNDERLAY_SCENARIOS := a_service_ policy dns_resolves guestbook _tunnel_ spreads_and_answers

.DEFAULT_GOAL := help
.PHONY: help

help:
	@awk -F':.*## ' '/^##@ / {printf "%s%s\n", gap, substr($$0, 5); gap = "\n"} /^[a-z0-9-]+:.*## / {printf "  make %-17s %s\n", $$1, $$2}' Makefile

##@ Start here
.PHONY: lab lab-down test test-one vagrant

lab: ## Build, start a five-node cluster on this machine and run the demo (NAME=lab)
	@scripts/need build; missing=$$?; scripts/need lab && exit $$missing
	@$(CARGO) build --profile $(PROFILE) $(PROGRAM_PACKAGES) --bins
	@$(BIN)/trellis-lab -n $(NAME) up --if-missing
	@$(BIN)/trellis-lab -n $(NAME) demo

lab-down: ## Remove that cluster (NAME=lab)
	@test -x $(BIN)/trellis-lab || scripts/need build
	@test -x $(BIN)/trellis-lab || $(CARGO) build --profile $(PROFILE) -p trellis-lab
	@$(BIN)/trellis-lab -n $(NAME) down --if-exists

test: ## Run the tests, including the end-to-end ones on a real lab
	@scripts/need build
	@scripts/need test
	@scripts/test

test-one: ## Run the tests of one crate whose name contains a word (CRATE=model TEST=selector)
	@scripts/need build
	@scripts/test one $(CRATE) $(TEST)

vagrant: ## Build the box and the programs, and start a cluster of VMs (PROFILE=release if they are emulated; see docs/lab/vagrant.md)
	@scripts/need vagrant
	@test -n "$$TRELLIS_BOX$$TRELLIS_BOX_URL" || test -e $(TARGET)/box/$(if $(filter x86_64,$(shell uname -m)),virtualbox,libvirt-arm64).box || $(MAKE) --no-print-directory box
	@test -n "$$TRELLIS_DIST" || $(MAKE) --no-print-directory dist-static PROFILE=$(PROFILE)
	@vagrant up

##@ Develop
.PHONY: build fmt check docs test-unit test-e2e test-packaging tables install-manifest

build: ## Build all programs (PROFILE=dev)
	@scripts/need build
	@$(CARGO) build --profile $(PROFILE) $(PROGRAM_PACKAGES) --bins

fmt: ## Format the source
	@$(CARGO) fmt --all

check: ## Check formatting, lints, licences and advisories, documentation
	@scripts/need build
	@scripts/need check
	@scripts/check

docs: ## Build the manual as a site with search, in target/docs
	@scripts/need docs
	@scripts/docs

test-unit: ## Run the unit tests
	@scripts/need build
	@scripts/need test
	@scripts/test unit

test-e2e: ## Run the end-to-end scenarios; SCENARIO=word selects those whose name contains it
	@scripts/need build
	@scripts/need test
	@scripts/test e2e $(SCENARIO)

test-packaging: ## Test the installer, the prerequisite checks and the package for cargo install; part of make test
	@python3 -B -m unittest discover -s packaging/tests

tables: ## Regenerate the merge and protobuf tables from API, a checkout of k8s.io/api
	@scripts/with-kube-apiserver scripts/tables/generate $(API)

install-manifest: ## Regenerate the package behind `cargo install trellis`, after a change of dependencies or version
	@scripts/install-manifest >packaging/cargo/Cargo.toml

##@ Slow test suites
.PHONY: test-long test-underlay test-upgrade test-operations test-verdicts test-explore test-shop test-wordpress test-parity test-parity-commands test-node-parity test-chaos-context test-conformance test-clients test-restic test-vagrant test-vm test-vm-smoke test-vm-hosts test-vm-chaos test-vm-rollback test-arm64 test-image chaos fuzz

test-long: ## Run the slow tests and scenarios, which make test leaves out
	@scripts/need build
	@scripts/need test-long
	@scripts/test long

test-underlay: ## Run the Service, DNS, policy and tunnel scenarios across two subnets, then with /32 addresses
	@scripts/need build
	@scripts/need test
	@TRELLIS_E2E_TOPOLOGY='subnets = 2' scripts/test e2e $(UNDERLAY_SCENARIOS)
	@TRELLIS_E2E_TOPOLOGY='host_prefix = true' scripts/test e2e $(UNDERLAY_SCENARIOS)

test-upgrade: ## Test rolling upgrades from the previous release (FROM=3 adds older releases' data)
	@scripts/need build
	@scripts/need test
	@scripts/test upgrade $(SCENARIO)

test-operations: ## Run random cluster operations under faults (SEED=1, ONLY=kinds, PROGRAMS=dir, KEEP=1); writes target/operations
	@scripts/need build
	@scripts/need lab
	@scripts/test e2e --operations $(SEED) $(if $(ONLY),--only $(ONLY)) $(if $(PROGRAMS),--bin-dir $(abspath $(PROGRAMS))) $(if $(KEEP),--keep)

test-verdicts: ## Test the chaos verdicts on a store with planted bugs (BUG=word, SEEDS=count); writes target/verdicts
	@scripts/need build
	@scripts/need lab
	@scripts/test e2e --verdicts $(if $(SEEDS),--seeds $(SEEDS)) $(BUG)

test-explore: ## Score `chaos explore` on the planted bugs (BUG=word, SEED=1, PROGRAMS=dir); writes target/explore
	@scripts/need build
	@scripts/need lab
	@scripts/test e2e --explore $(if $(SEED),--seed $(SEED)) $(if $(PROGRAMS),--bin-dir $(abspath $(PROGRAMS))) $(BUG)

test-shop: ## Score `chaos explore` on the example shop (CASES="no-timeout 1", LABS=2); writes target/shop
	@scripts/need build
	@scripts/need lab
	@$(CARGO) build $(PROGRAM_PACKAGES) --bins
	@scripts/test-shop $(TARGET)/debug $(CASES)

test-wordpress: ## Compare the verdicts of `chaos kill-nodes` on WordPress with a curl loop (FORMS=galera); writes target/wordpress
	@scripts/need build
	@scripts/need lab
	@scripts/need image
	@$(CARGO) build $(PROGRAM_PACKAGES) --bins
	@tests/wordpress/run $(TARGET)/debug $(FORMS)

test-parity: ## Compare the REST API, and then the CLI, with a real kube-apiserver; SCENARIO=word selects scenarios of the API
	@scripts/need build
	@$(CARGO) build $(PROGRAM_PACKAGES) --bins
	@scripts/with-kube-apiserver tests/parity/run $(TARGET)/debug $(SCENARIO)
	@$(if $(SCENARIO),,$(MAKE) --no-print-directory test-parity-commands)

test-parity-commands: ## Compare the CLI with kubectl on a real kube-apiserver (SEED=1000, COMMANDS=5000)
	@scripts/need build
	@$(CARGO) build $(PROGRAM_PACKAGES) --bins
	@PATH=$$(scripts/clients path) scripts/with-kube-apiserver tests/parity/run-commands $(TARGET)/debug \
		--seed $(or $(SEED),1000) --commands $(or $(COMMANDS),5000) --jobs 2

test-node-parity: ## Compare Pods with those of a real kubelet and containerd (SCENARIO=word, CACHE=dir; see docs/develop/testing.md)
	@scripts/need build
	@scripts/need test-node-parity
	@python3 -B -m unittest discover -s tests/node-parity
	@$(CARGO) build $(PROGRAM_PACKAGES) --bins
	@$(ROOT) tests/node-parity/run $(TARGET)/debug $(if $(CACHE),--cache $(CACHE)) $(if $(SCENARIO),"$(SCENARIO)")
	@$(if $(SCENARIO),,$(ROOT) tests/node-parity/layers/run $(TARGET)/debug)

test-chaos-context: ## Run every fault of chaos --context against a real kubelet and a lab (CLUSTER=kubelet|lab, SCENARIO=word)
	@scripts/need build
	@scripts/need test-chaos-context
	@$(CARGO) build --profile $(PROFILE) $(PROGRAM_PACKAGES) --bins
	@for cluster in $(or $(CLUSTER),kubelet lab); do $(ROOT) tests/chaos-context/run $(BIN) $$cluster $(SCENARIO) || exit; done

test-conformance: ## Run Kubernetes' conformance suite (E2E_TEST=, E2E_IMAGES=, FOCUS=; see docs/develop/testing.md)
	@scripts/need build
	@scripts/need lab
	@$(CARGO) build --profile $(PROFILE) $(PROGRAM_PACKAGES) --bins
	@$(if $(ROOT),$(ROOT) --preserve-env=$(CONFORMANCE_SETTINGS)) scripts/conformance $(BIN) $(TARGET)/conformance "$$FOCUS"

test-clients: ## Build the client for Windows and macOS, and run the Windows one against a lab under Wine (PROGRAMS=dir)
	@scripts/need build
	@scripts/need test-clients
	@$(if $(PROGRAMS),,$(CARGO) build $(PROGRAM_PACKAGES) --bins)
	@CARGO="$(CARGO)" packaging/tests/clients/build
	@$(if $(ROOT),$(ROOT) --preserve-env=TRELLIS_PATIENCE) packaging/tests/clients/run $(or $(PROGRAMS),$(TARGET)/debug) $(TARGET)

test-restic: ## Run scheduled backups through random failures, with real restic on a path, S3 and an append-only server (SEEDS=1-100)
	@scripts/need build
	@scripts/need test
	@TRELLIS_RESTIC_SEEDS=$(or $(SEEDS),1-100) $(CARGO) test -p trellis-storage --lib restic_tests::seeded -- --nocapture

test-vagrant: ## Run Vagrant through random commands and failures, with stand-ins for VirtualBox and the VMs (SEEDS=1-100)
	@scripts/need test
	@ruby packaging/tests/vagrant/sequences.rb named $(or $(SEEDS),1-100)

test-vm: dist-static next ## Test the static release on emulated VMs; takes over an hour (SCENARIO="up powercut"; see docs/develop/testing.md)
	@scripts/need vm
	@test -e $(TARGET)/box/libvirt.box || $(MAKE) --no-print-directory box ARCH=
	@scripts/deb $$(ls -td $(TARGET)/dist/trellis-*-x86_64-linux/ | head -1)
	@$(ROOT) packaging/vm/test $(SCENARIO)

test-vm-smoke: ## Run Pods on three emulated VMs with cgroup v2 and WireGuard, with the programs of make vagrant
	@scripts/need test-vm-smoke
	@$(MAKE) --no-print-directory dist-static ARCH= PROFILE=dev
	@$(ROOT) packaging/vm/three $(TARGET)/static/debug

test-vm-hosts: ## Install on two emulated Debian 13 VMs with Docker, NetworkManager, AppArmor and firewalld
	@scripts/need test-vm-smoke
	@$(MAKE) --no-print-directory dist-static ARCH= PROFILE=dev
	@$(ROOT) packaging/vm/hosts $$(ls -td $(TARGET)/dist/trellis-*-x86_64-linux/ | head -1)

test-vm-chaos: ## Run the README's block for VMs on three emulated ones, with the users' box and a static release
	@scripts/need vm
	@test -e $(TARGET)/box/libvirt.box || $(MAKE) --no-print-directory box ARCH=
	@test -n "$$TRELLIS_DIST" || $(MAKE) --no-print-directory dist-static ARCH= PROFILE=release
	@$(if $(ROOT),$(ROOT) --preserve-env=TRELLIS_DIST) packaging/vm/test box

test-vm-rollback: ## Upgrade three emulated VMs and roll them back with install.sh (OLD=the previous release's tarball)
	@test -f "$(OLD)" || { echo "set OLD to the tarball of the previous release" >&2; exit 2; }
	@scripts/need vm
	@test -n "$$TRELLIS_DIST" || $(MAKE) --no-print-directory dist-static ARCH= PROFILE=release
	@redis=$$(scripts/database-image redis) && \
		$(if $(ROOT),$(ROOT) --preserve-env=TRELLIS_DIST --preserve-env=TRELLIS_CONTROL_PLANES) packaging/vm/rollback "$(OLD)" "$$redis"

test-arm64: ## Build the static arm64 release and run Pods and a node kill on three emulated arm64 VMs
	@scripts/need test-arm64
	@$(MAKE) --no-print-directory dist-static ARCH=arm64
	@$(ROOT) packaging/vm/three $(TARGET)/aarch64-unknown-linux-gnu/$(OUTPUT)

test-image: ## Run labs and a chaos test in a loaded image (IMAGE=, REDIS=archive, ENGINE=podman; see docs/develop/releasing.md)
	@packaging/tests/image

chaos: ## Kill, partition and reboot nodes 150 times in a lab of its own, for half an hour (SEED=1, PROFILE=optimized); writes target/chaos
	@scripts/need build
	@scripts/need lab
	@$(CARGO) build --profile $(PROFILE) $(PROGRAM_PACKAGES) --bins
	@scripts/chaos $(BIN)/trellis-lab --seed $(or $(SEED),1) --report $(TARGET)/chaos

fuzz: ## Fuzz the parsers (FUZZ=target, FUZZ_SECONDS=120 for each; see docs/develop/testing.md)
	@scripts/need build
	@scripts/need fuzz
	@CARGO="$(CARGO)" scripts/fuzz $(FUZZ)

##@ Benchmarks
.PHONY: bench bench-scale bench-tables

bench: ## Run the benchmarks, with etcd, kube-apiserver, a kubelet, podman, restic and Nomad for comparison; writes target/bench/latest.json
	@scripts/need bench
	@$(MAKE) --no-print-directory dist-static ARCH= PROFILE=release
	@mkdir -p target/bench
	@$(STATIC)/trellis-lab bench $(ARGS)

bench-scale: ## Compare the control plane with Kubernetes' at 100 and 1,000 simulated nodes (NODES=100,1000)
	@scripts/need bench
	@$(MAKE) --no-print-directory dist-static ARCH= PROFILE=release
	@$(STATIC)/trellis-lab bench-scale $(if $(NODES),--nodes $(NODES)) $(ARGS)

bench-tables: ## Rewrite the tables and the chart of docs/reference/benchmarks.md, and the README's table, from the benchmarks' reports (ARGS=REPORT...)
	@scripts/bench-tables $(ARGS)

##@ Release
.PHONY: release-check dist release dist-static deb image box next artifacts publish

release-check: ## Run what a release needs and has not passed yet (ONLY=names, PROGRAMS=dir, AGAIN=1; see docs/develop/releasing.md)
	@scripts/release-check $(if $(PROGRAMS),--programs "$(PROGRAMS)") $(if $(filter-out 0,$(AGAIN)),--again) $(ONLY)

dist: ## Pack a release tarball into target/dist
	@scripts/need build
	@$(CARGO) build --release $(PROGRAM_PACKAGES) --bins
	@scripts/dist $(TARGET)/release

release: dist

dist-static: ## The same, statically linked: runs whatever the target's glibc version (ARCH=amd64 or arm64, PROFILE=release)
	@scripts/need build
	@scripts/need dist-static
	@CARGO="$(CARGO)" PROFILE=$(PROFILE) scripts/dist-static $(ARCH)

deb: dist ## Build Debian packages into target/dist
	@scripts/deb $$(ls -td $(TARGET)/dist/trellis-*/ | head -1)

image: ## Build the lab's container image into target/dist (ARCH=amd64 or arm64; see docs/lab/container.md)
	@scripts/need image
	@$(MAKE) --no-print-directory dist-static PROFILE=$(PROFILE)
	@scripts/image $$(ls -td $(TARGET)/dist/trellis-*-$$(scripts/machine $(ARCH))-linux/ | head -1)

box: ## Build a Vagrant box for libvirt and VirtualBox from Debian's packages, in target/box (ARCH=amd64 or arm64)
	@scripts/need box
	@mkdir -p $(TARGET)/box
	@$(FETCH) packaging/vm/make-user-box $(TARGET)/box $(ARCH)

next: ## Pack these sources as the next patch version into target/next/dist, for upgrade tests
	@scripts/need build
	@CARGO="$(CARGO)" PROFILE=$(PROFILE) scripts/next

artifacts: ## Build all files of a release page into target/artifacts (RELEASE_URL=, PROGRAMS=dirs; see docs/develop/releasing.md)
	@scripts/need build
	@scripts/need artifacts
	@CARGO="$(CARGO)" PROFILE=$(PROFILE) scripts/artifacts $(PROGRAMS)

publish: ## Upload target/artifacts as a draft release on GitHub (TAG=vVERSION; needs gh)
	@test -e "$(TARGET)/artifacts/trellis-$${TAG#v}-x86_64-linux.tar.gz" || { echo "no artifacts for TAG=$$TAG: run make artifacts" >&2; exit 1; }
	@cd $(TARGET)/artifacts && sha256sum --check --quiet SHA256SUMS
	@scripts/release-notes "$${TAG#v}" >$(TARGET)/release-notes.md
	@gh release create "$$TAG" --draft --verify-tag --title "Trellis $${TAG#v}" --notes-file $(TARGET)/release-notes.md $(TARGET)/artifacts/*
