name: Set up
description: Installs the tools that the scripts in .ci call, and restores the compiled dependencies.

inputs:
  cache-key:
    description: Distinguishes the caches of the jobs.
    required: true

runs:
  using: composite
  steps:
    - run: git config --global --add safe.directory "$GITHUB_WORKSPACE" && rustup component add clippy rustfmt
      shell: bash
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
    - uses: Swatinem/rust-cache@v2
      with:
        key: ${{ inputs.cache-key }}
