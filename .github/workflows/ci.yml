# Checked with actionlint. It has not run on GitHub.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        # Together, these are all that .ci/run runs.
        part: [lint, programs, e2e, commands, packaging]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # Every part builds the same dependencies, so one saves them for all.
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: ci
          save-if: ${{ matrix.part == 'lint' && github.ref == 'refs/heads/main' }}
      # CI accepts no test that is skipped for a missing client, and those come from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/cache@v4
        with:
          path: ~/.cache/trellis
          key: clients-${{ hashFiles('scripts/clients', 'scripts/need') }}
      - run: .ci/run ${{ matrix.part }}
      - if: matrix.part == 'lint'
        run: make docs

  licences-and-advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: EmbarkStudios/cargo-deny-action@v2
