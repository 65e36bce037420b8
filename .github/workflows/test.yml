name: Tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    name: make ${{ matrix.targets }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        targets: [test-quick, foreign-suites test, foreign-suites test-slow, docs release]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # tests/compat/ takes the earlier releases from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: constraints.txt
      - run: sudo apt-get update && sudo apt-get install --yes redis-server
      - run: make ${{ matrix.targets }}
