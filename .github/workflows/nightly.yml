# Checked with actionlint. It has not run on GitHub.
name: Nightly

on:
  schedule:
    - cron: '17 2 * * *'
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: nightly

jobs:
  suite:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        target: [check, test, test-long, test-underlay, test-upgrade, test-operations, test-verdicts, test-shop, test-wordpress, test-parity, test-vm-smoke, test-vm-hosts, test-vm-chaos, test-arm64, chaos]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # test-upgrade builds the earlier releases.
          fetch-depth: 0
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: nightly
          save-if: ${{ matrix.target == 'test-long' }}
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # Each night tries a new seed.
      - run: make ${{ matrix.target }} SEED=${{ github.run_number }}
        env:
          TRELLIS_TEST_FULL: '1'
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.target }}
          if-no-files-found: ignore
          path: |
            target/test.log
            target/chaos
            target/operations
            target/shop
            target/verdicts
