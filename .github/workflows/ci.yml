name: CI

on:
  push:
    branches: [main]
  pull_request:
  # The weekly run includes the slow tests, and finds new security advisories.
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ github.event_name == 'schedule' && 360 || 90 }}
    container:
      # The guests are built from Debian's packages. The tests need FUSE, loop devices, network namespaces, and a /tmp that is no overlay.
      image: debian:12
      options: --privileged --init --volume /dev:/dev --volume /mnt/luna-tmp:/tmp
    steps:
      - name: Install what a Debian host has and the container image lacks
        run: |
          chmod 1777 /tmp
          apt-get update
          apt-get install -y --no-install-recommends build-essential bzip2 ca-certificates git kmod procps python3-pip
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v4
        with:
          # The upgrade test builds the previous release, and the interface test reads the history.
          fetch-depth: 0
          persist-credentials: false
      # It provides Node.js for the linters, and the old C library for make test-dist.
      - uses: mamba-org/setup-micromamba@v2
      - if: github.event_name != 'schedule'
        run: .ci/run
      - if: github.event_name == 'schedule'
        run: make test-release

  deny:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: sudo apt-get update && sudo apt-get install -y fuse3
      - run: make deny
