name: Set up
description: Installs what the scripts need in a rust:bookworm container. The suites expect Debian 12 and root.
runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v3
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
        generate-run-shell: false
    # Pinned, because a newer clippy can fail `-D warnings`. A rust-toolchain file would pin users' builds too.
    - run: .ci/install 1.100.1
      shell: bash
    - uses: actions/setup-go@v6
      with:
        go-version: "1.27"
        cache: false
    - uses: actions/setup-node@v6
      with:
        node-version: "26"
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: "25"
