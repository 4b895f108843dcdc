# Checked with actionlint. It has not run on GitHub.
name: VMs

# The VMs have the kernels and cgroup v2 set-up of real nodes, which matter to this code.
on:
  pull_request:
    paths: ['netd/**', 'node-agent/**', 'packaging/**']

permissions:
  contents: read

jobs:
  smoke:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: ci
          save-if: false
      - run: make test-vm-smoke
