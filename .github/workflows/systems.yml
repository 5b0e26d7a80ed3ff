# The quick tests and the demo on real Windows and macOS. This workflow has not run yet; make soak tests under Wine.
name: systems
on: [push, pull_request, workflow_dispatch]
permissions:
  contents: read
jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        os: [windows-latest, macos-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python -m pip install --editable ".[dev,board]"
      - run: gossip warmup
      - run: gossip demo
      - run: python -m pytest -n auto --dist worksteal -rs
