name: Checks

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  TORCH_ARGS: --index-url https://download.pytorch.org/whl/cpu

jobs:
  fast:
    name: Lint, types and fast tests
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the version comes from the history
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make check
      - run: make test

  debian:
    name: The first level for a change, otherwise all tests
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # .ci/run expects Debian and root. Its tests create network namespaces and start a Docker engine.
    container:
      image: debian:12
      options: --privileged --init
      volumes:
        - /var/lib/docker # an engine cannot keep its images on the container's own overlay
    steps:
      - name: Install the tools that the image lacks
        run: |
          apt-get update
          apt-get install -y --no-install-recommends bzip2 ca-certificates curl git procps
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3 # builds the other environments
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install Python, since Debian's is too old
        run: |
          micromamba create --yes --channel conda-forge --prefix /opt/python "python=$(cat .python-version)"
          mkdir /opt/python-bin
          ln -s /opt/python/bin/python3* /opt/python-bin
          echo /opt/python-bin >>"$GITHUB_PATH"
      - if: github.event_name == 'push' || github.event_name == 'pull_request'
        run: .ci/run
      - if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: .ci/run --all
