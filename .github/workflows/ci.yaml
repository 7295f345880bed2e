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
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        # These are the targets of .ci/run, and the test of the container image.
        target: [test, test-system, test-compose]
        # The oldest supported version, and the version of the container image.
        python: ["3.11", "3.14"]
        exclude:
          - {target: test-compose, python: "3.11"}
          # mypy checks against 3.11, so it needs the packages of that version.
          - {target: test, python: "3.14"}
        include:
          - {target: test-main, python: "3.14"}
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests run the previous release from the repository's history.
          fetch-depth: 0
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make ${{ matrix.target }} PYTHON=python${{ matrix.python }}

  docs:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make docs
      - uses: actions/upload-artifact@v4
        with:
          name: documentation
          path: build/site
