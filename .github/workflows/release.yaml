# Builds the files of a release and keeps them as artifacts. It publishes nothing. See docs/how-to/release-z4.md.
name: Release

on:
  workflow_dispatch:
    inputs:
      commit:
        description: The full hash of the release's commit
        required: true

permissions:
  contents: read

jobs:
  check-version:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v7
        with:
          ref: ${{ inputs.commit }}
          persist-credentials: false
      - run: make check-version

  build:
    needs: check-version
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        include:
          - {target: dist, path: dist}
          - {target: image, path: build/image}
          - {target: chart, path: build/chart}
          # This artifact lists the versions that were checked.
          - {target: audit, path: build/audit}
    steps:
      - uses: actions/checkout@v7
        with:
          ref: ${{ inputs.commit }}
          persist-credentials: false
      # A release uses no cache, because other runs can write to it.
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make ${{ matrix.target }}
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.target }}
          path: ${{ matrix.path }}
          if-no-files-found: error
