# This workflow has not run yet. Its tests have, on TimescaleDB built from source: see docs/reference/servers.md.
name: TimescaleDB

on:
  schedule:
    - cron: "29 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  native:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      # The tests start their own servers from this image's programs, whose initdb preloads the extension.
      # Unlike timescale/timescaledb, it has glibc, which our wheels and the other servers need.
      image: timescale/timescaledb-ha:pg17-ts2.32
      options: --user root --init --shm-size 2g
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends git make
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # some tests run earlier releases from the history
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - uses: actions/setup-node@v5 # for the WebAssembly build
        with:
          node-version: "26"
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
        env:
          AGENT_TOOLSDIRECTORY: /opt/hostedtoolcache # the host's cached Python may need a newer glibc
      - run: make test-all T=timescale STRICT=timescale
        env:
          TIERING_SERVERS_PREFER_PATH: "true"
