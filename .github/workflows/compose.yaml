name: Compose

on:
  push:
    branches: [main]
  schedule:
    - cron: "43 3 * * 1" # the third-party tags move
  workflow_dispatch:

permissions:
  contents: read

jobs:
  real-images:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: sudo apt-get update && sudo apt-get install --yes slirp4netns
      - run: make .venv/.installed-tests
      - run: sudo env "PATH=$PATH" make compose PULL=1
      - if: failure()
        run: sudo sh -c 'tail -n 400 /var/cache/tiering-compose/pulled/*.log'
