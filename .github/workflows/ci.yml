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
        parts: [lints documentation licences, tests, simulation]
    runs-on: ubuntu-latest
    container: rust:1.95-bookworm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
        with:
          cache-key: ${{ matrix.parts }}
      - run: .ci/run ${{ matrix.parts }}

  full:
    if: github.event_name == 'push'
    strategy:
      fail-fast: false
      matrix:
        parts: [browser kubernetes namespaces upgrade, packaging benchmarks fuzzing, marks seeded_bugs]
    runs-on: ubuntu-latest
    container:
      image: rust:1.95-bookworm
      # Some tests create network and mount namespaces.
      options: --privileged
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          # .ci/upgrade builds the last release.
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          cache-key: ${{ matrix.parts }}
      - run: .ci/full ${{ matrix.parts }}
