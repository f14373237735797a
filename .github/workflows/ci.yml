name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # One job for each stage of .ci/run.
  stage:
    name: ${{ matrix.stage }}
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        stage: [lint, readme, tests, slow, native, posix, docs, oldest_python, mock, compilers]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        if: matrix.stage == 'oldest_python'
        with:
          python-version: "3.12"
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: .ci/*.txt
      - run: .ci/run ${{ matrix.stage }}

  # The README's two commands, with the newest packages, as a new user runs them.
  first-use:
    name: README on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python3.14 -m venv .venv && . .venv/bin/activate && pip install ".[plot]" && cqsa demo
        if: runner.os != 'Windows'
      - run: python3.14 -m venv .venv && . .venv/bin/activate && pip install ".[test]" && pytest
        if: runner.os != 'Windows'
      # Windows has other names for Python and for the folders of an environment.
      - run: python -m venv .venv && . .venv/Scripts/activate && pip install ".[test]" && cqsa demo && pytest
        if: runner.os == 'Windows'
      - run: . .venv/*/activate && pytest tests/api tests/calls tests/cli
