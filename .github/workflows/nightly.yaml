name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test-long:
    runs-on: ubuntu-latest
    timeout-minutes: 360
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
      - run: make test-expensive
      - run: make test-scenarios
      - run: make test-long DURATION=2h
      - run: make sim DURATION=20m ARGS=--quiet
      - run: make sim-peers DURATION=20m

  test-apps:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make test-apps
      - run: make dist
      - run: make check-wheels

  test-kubernetes:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - uses: mamba-org/setup-micromamba@v3
      - uses: helm/kind-action@v1
        with:
          cluster_name: z4
      - run: docker build -t z4:nightly . && kind load docker-image z4:nightly --name z4
      - run: make test-kubernetes CONTEXT=kind-z4 IMAGE=z4:nightly
