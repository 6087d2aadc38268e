# Publishes a release for a tag such as v0.1.3: the files of `make dist`, and a container image for both architectures.
# Started by hand, it only builds and tests them.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    container:
      image: rust:1.100-bookworm
      # The test for arm64 makes namespaces and TAP devices.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - name: The tag names the version of the code
        if: github.event_name == 'push'
        run: test "v$(cargo pkgid --package dmux | sed 's/.*[#@]//')" = "$GITHUB_REF_NAME"
      - name: Tools
        run: |
          git config --global --add safe.directory "$PWD"
          rustup target add aarch64-unknown-linux-gnu
          cargo install --locked cargo-deb --version 3.8.0
          apt-get update
          apt-get install --yes --no-install-recommends gcc-aarch64-linux-gnu libc6-dev-arm64-cross \
            python3-venv qemu-system-arm mmdebstrap cpio kmod iproute2
          python3 -m venv .venv
          .venv/bin/pip install --no-deps -r ptf-tests/requirements.txt
      - run: make dist
      - run: apt-get install --yes ./target/dist/dmux_*_amd64.deb && dmux lab
      - run: make test-arm64
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist

  publish:
    needs: build
    if: github.event_name == 'push'
    runs-on: ubuntu-latest
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: dist
      - uses: docker/setup-qemu-action@v3
      - uses: docker/setup-buildx-action@v3
      - name: Publish the image
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}
          echo "$GH_TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          docker buildx build --push --platform linux/amd64,linux/arm64 --file deploy/packaging/Containerfile \
            --tag "$image:${GITHUB_REF_NAME#v}" dist
      - name: Publish the files
        run: |
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "dmux ${GITHUB_REF_NAME#v}" \
            --notes "Container image: ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}" dist/*
