name: Kubernetes

on:
  push:
    branches: [main]
  schedule:
    - cron: "17 4 * * 1" # the third-party tags and the MongoDB operator move
  workflow_dispatch:

permissions:
  contents: read

jobs:
  kind:
    runs-on: ubuntu-latest # it has Docker, kind, kubectl and helm; the pods need the four CPUs of a public repository
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: sudo apt-get update && sudo apt-get install --yes slirp4netns
      - run: make .venv/.installed-tests
      - run: sudo env "PATH=$PATH" make kubernetes KIND=1
      - if: failure()
        run: sudo sh -c 'tail -n 400 /var/cache/tiering-kubernetes/kind/*.log'
