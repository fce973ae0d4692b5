name: All tests

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  shard:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6, 7, 8]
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
      - uses: actions/setup-node@v5 # for mongosh and the WebAssembly build of TimescaleDB
        with:
          node-version: "26"
      - uses: actions/cache@v5
        with:
          path: ~/.cache/tiering
          key: servers-${{ hashFiles('tiering/embedded/install/locks/*.json') }}
      # With a fresh seed, which it prints. Tests that the deadline leaves out are named, and fail the job.
      - run: make test-all SHARD=${{ matrix.shard }} DEADLINE=75

  # tiering/stores/objects/headers.py uses private attributes, and an installation may get any botocore 1.x.
  newest-botocore:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make .venv/.installed-tests
      - run: .venv/bin/python -m uv pip install --upgrade boto3 botocore
      - run: make test-all T=tests/stores/objects/test_objects.py
