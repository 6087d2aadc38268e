name: Long tier

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    runs-on: ubuntu-latest
    timeout-minutes: 360
    container:
      image: rust:1.100-bookworm
      # The tests make namespaces and load eBPF programs.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          # `make compat` reads the releases from the history.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
      - name: Tools of a developer's machine
        run: |
          git config --global --add safe.directory "$PWD"
          rustup component add clippy rustfmt
          apt-get update
          apt-get install --yes --no-install-recommends python3-venv
      - run: .ci/run long
      - run: make deb
      - uses: actions/upload-artifact@v4
        with:
          name: package
          path: target/debian/*.deb

  advisories:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with:
          environment-name: checkers
          create-args: cargo-deny
      - run: cargo deny --locked check advisories
        shell: micromamba-shell {0}
