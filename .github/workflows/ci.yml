name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  run:
    strategy:
      fail-fast: false
      matrix:
        parts: [lints scripts documentation licences, tests, simulation]
    runs-on: ubuntu-latest
    container: rust:1.100-bookworm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          # The part `scripts` compares with an earlier commit to find the new files.
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          cache-key: ${{ matrix.parts }}
      - run: .ci/run ${{ matrix.parts }}

  semver:
    runs-on: ubuntu-latest
    container: rust:1.100-bookworm
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with:
          # The check builds the last release.
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          cache-key: semver
      - run: .ci/full semver

  windows:
    runs-on: windows-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install 1.100 --profile minimal --component clippy && rustup default 1.100
      - uses: Swatinem/rust-cache@v2
      - run: cargo clippy --locked --features raftkv/etcd -- -D warnings
      - run: cargo test --locked --no-fail-fast

  macos-and-arm:
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-latest, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install 1.100 --profile minimal --component clippy && rustup default 1.100
      - uses: Swatinem/rust-cache@v2
      - run: cargo clippy --locked --workspace --all-targets --all-features -- -D warnings
      - run: ulimit -n 10240 && cargo test-all --locked --no-fail-fast

  full:
    if: github.event_name == 'push'
    strategy:
      fail-fast: false
      matrix:
        parts: [browser pages etcd_3_5 kubernetes kubernetes_storage deployment containers namespaces upgrade, features packaging digests benchmarks sends instructions fuzzing, random_cases marks seeded_bugs, windows macos]
    runs-on: ubuntu-latest
    container:
      image: rust:1.100-bookworm
      # Some tests create network and mount namespaces.
      options: --privileged
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          # The part `upgrade` builds the last release.
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          cache-key: ${{ matrix.parts }}
      - run: .ci/full ${{ matrix.parts }}
