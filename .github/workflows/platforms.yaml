name: Other platforms

on:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  readme:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04-arm, macos-15]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # some tests run earlier releases from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make demo
      - run: make test
      - if: ${{ !cancelled() && runner.os == 'Linux' }}
        run: make arm64
      - if: ${{ !cancelled() && runner.os == 'macOS' }} # its own make is too old for this target
        run: brew install make && gmake arm64
