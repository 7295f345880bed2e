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
        target: [test, lint, test-system, test-compose]
    steps:
      - uses: actions/checkout@v7
        with:
          # The upgrade tests run the previous release from the repository's history.
          fetch-depth: 0
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - run: make ${{ matrix.target }}

  arm64-image:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make test-compose

  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make demo ARGS=--once
      - run: make test
      - name: Check the client and the workers
        if: ${{ !cancelled() }}
        run: |
          .venv/bin/z4 dev &
          curl --fail --silent --retry 60 --retry-delay 1 --retry-all-errors http://127.0.0.1:6355/readyz
          .venv/bin/python tests/platforms/client_checks.py

  windows:
    runs-on: windows-2025
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: python -m pip install --constraint constraints.txt "./clients/python[celery,django]"
      - uses: Vampire/setup-wsl@v7
        with:
          distribution: Ubuntu-24.04
          additional-packages: curl python3-venv
      # The server runs in WSL. This is one step, because WSL stops when its last shell exits.
      - name: Check the client and the workers
        shell: wsl-bash {0}
        run: |
          python3 -m venv /opt/uv && /opt/uv/bin/pip install uv
          /opt/uv/bin/uv venv --seed /opt/z4
          /opt/z4/bin/pip install --constraint constraints.txt .
          (cd /tmp && exec /opt/z4/bin/z4 dev) &
          trap 'kill $!' EXIT
          curl --fail --silent --retry 60 --retry-delay 1 --retry-all-errors http://127.0.0.1:6355/readyz
          python.exe tests/platforms/client_checks.py

  docs:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make docs
      - uses: actions/upload-artifact@v7
        with:
          name: documentation
          path: build/site
