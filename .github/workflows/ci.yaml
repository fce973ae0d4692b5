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
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests/suites/upgrade runs earlier releases from the history
          persist-credentials: false
      - uses: actions/setup-python@v6 # for the earlier releases; the next step sets the default
        with:
          python-version: "3.13"
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v5 # for Azurite, mongosh and the WebAssembly build of TimescaleDB
        with:
          node-version: "26"
      - uses: mamba-org/setup-micromamba@v3 # for `make engines`
        with:
          init-shell: none
      - uses: actions/cache@v5
        with:
          path: ~/.cache/tiering
          key: servers-${{ hashFiles('tiering/embedded/install/locks/*.json') }}
      - run: bash .ci/run
        env:
          CHANGED_SINCE: ${{ github.event.pull_request.base.sha || github.event.before }}
