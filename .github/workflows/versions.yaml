name: Oldest and newest dependencies

on:
  push:
    branches: [main]
  schedule:
    - cron: "11 4 * * *" # a new release of Prefect or DuckDB can break an unchanged commit
  workflow_dispatch:

permissions:
  contents: read

jobs:
  versions:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # some tests run earlier releases from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/cache@v5
        with:
          path: ~/.cache/tiering
          key: servers-${{ hashFiles('tiering/embedded/install/locks/*.json') }}
      - run: make --keep-going lowest # includes `make oldest` and `make newest`
      - run: make newest T=tests/query # a plain installation gets the newest DuckDB
        if: ${{ !cancelled() }}
