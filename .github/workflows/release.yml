name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: scripts/release check "$GITHUB_REPOSITORY" "$GITHUB_REF_NAME"

  tests:
    needs: check
    uses: ./.github/workflows/ci.yml

  archive:
    needs: check
    strategy:
      matrix:
        arch: [x86_64, aarch64]
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container: rust:bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: scripts/release-archive
        env:
          NETSY_ARCH: ${{ matrix.arch }}
      - uses: actions/upload-artifact@v6
        with:
          name: archive-${{ matrix.arch }}
          path: target/archive
          if-no-files-found: error

  chart:
    needs: check
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    container: rust:bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: scripts/release chart "$GITHUB_REPOSITORY" "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v6
        with:
          name: chart
          path: target/archive
          if-no-files-found: error

  image:
    needs: [tests, archive, chart]
    permissions:
      contents: read
      packages: write
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: scripts/release image "$GITHUB_REPOSITORY" "$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}

  publish:
    needs: image
    permissions:
      contents: write
      packages: write
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          path: target/archive
          merge-multiple: true
      - run: scripts/release publish "$GITHUB_REPOSITORY" "$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}
