# Attaches raftkv to the release of a tag. The release stays a draft until a maintainer publishes it.
name: Release

on:
  push:
    tags: ['v[0-9]*']

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-latest, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The program runs wherever glibc is at least as new as in this image.
    container: rust:1.95-bookworm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: cargo build --locked --release --features etcd --bin raftkv
      - name: Check that the tag names the version of the program
        run: test "$(target/release/raftkv --version)" = "raftkv ${GITHUB_REF_NAME#v}"
      - name: Pack the program, its licences and the files that deploy it
        run: |
          name=raftkv-$GITHUB_REF_NAME-$(uname -m)-linux
          install -D -t "$name" target/release/raftkv LICENSE-APACHE LICENSE-MIT
          install -D -m 644 -t "$name/docs/deploy" docs/deploy/*
          tar czf "$name.tar.gz" "$name"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: raftkv-*.tar.gz
          if-no-files-found: error

  attach:
    needs: build
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - run: sha256sum raftkv-*.tar.gz > SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "$NOTES" raftkv-*.tar.gz SHA256SUMS
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
          NOTES: See the [changelog](${{ github.server_url }}/${{ github.repository }}/blob/${{ github.ref_name }}/CHANGELOG.md).
