name: Scheduled

on:
  schedule:
    - cron: "17 2 * * 1"
  workflow_dispatch:

permissions:
  contents: read

# A runner's disk is small.
env:
  CARGO_INCREMENTAL: "0"
  CARGO_PROFILE_DEV_DEBUG: "0"

jobs:
  plan:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      matrix: ${{ steps.plan.outputs.matrix }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: plan
        run: .ci/matrix scheduled >>"$GITHUB_OUTPUT"

  suite:
    needs: plan
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.plan.outputs.matrix) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 260
    container:
      image: rust:bookworm
      # Some suites create namespaces and mounts. The simulator keeps its databases in /dev/shm, which is 64 MiB by default.
      options: --init --privileged --shm-size=4g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # Some suites build earlier releases.
          fetch-depth: 0
      - uses: ./.github/actions/setup
      - run: scripts/test --full "$SUITE"
        env:
          SUITE: ${{ matrix.suite }}
          NETSY_TEST_MINUTES: "240"

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container: rust:bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # Some suites build earlier releases.
          fetch-depth: 0
      - uses: ./.github/actions/setup
      - run: scripts/test --full lint
        env:
          NETSY_TEST_ADVISORIES: "1"
