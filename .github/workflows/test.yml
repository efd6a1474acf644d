name: Test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    name: Python ${{ matrix.python }}, Celery ${{ matrix.celery }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        include:
          - {python: "3.11", celery: "5.5.3"}
          - {python: "3.14", celery: "5.7.*"}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The public API is compared with the last release's.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make setup
      - run: .venv/bin/python -m pip install --upgrade 'celery[redis]==${{ matrix.celery }}'
      - run: make stage-quick

  check:
    name: Linters, manual and distributions
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make lint docs dist
