name: CI

on:
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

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
        run: .ci/matrix groups >>"$GITHUB_OUTPUT"

  group:
    needs: plan
    strategy:
      fail-fast: false
      matrix:
        group: ${{ fromJSON(needs.plan.outputs.matrix) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 100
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
      - run: .ci/run "$GROUP"
        env:
          GROUP: ${{ matrix.group }}
