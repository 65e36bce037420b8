name: Tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"

permissions:
  contents: read

jobs:
  test:
    name: ${{ matrix.command }} on ${{ matrix.system }}, Python ${{ matrix.python }}
    runs-on: ${{ matrix.system }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          - {system: ubuntu-24.04, python: "3.15", command: .ci/run}
          - {system: ubuntu-24.04, python: "3.x", command: make test}  # the newest release
          - {system: ubuntu-24.04-arm, python: "3.15", command: make test}
          - {system: macos-15, python: "3.15", command: make demo bench test lint}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # tests/compat/ takes the earlier releases from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: constraints.txt
      - run: ${{ matrix.command }}

  weekly:
    name: make test-release
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
          cache: pip
          cache-dependency-path: constraints.txt
      - run: sudo apt-get update && sudo apt-get install -y fuse3 postgresql prometheus redis-server
      - run: make test-release

  windows:
    name: the demo and a part of the tests on Windows
    runs-on: windows-2025
    timeout-minutes: 45
    defaults:
      run:
        shell: bash
    env:
      PYTHONUTF8: "1"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
          cache: pip
          cache-dependency-path: constraints.txt
      - run: python -m pip install --constraint constraints.txt pip
      - run: python -m pip install --constraint constraints.txt --group test --editable '.[serve,django]'
      - run: python -m examples.demo
      - name: Run the tests that `make windows` runs under Wine
        run: python -c 'import pytest, tools.windows; raise SystemExit(pytest.main(["-rs", *tools.windows.SUITE]))'
