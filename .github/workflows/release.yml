# Publishes the packages, the container images, and the book of a tag. docs/develop/releasing.md lists the settings that it needs.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    # As in ci.yml.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --shm-size 1g
      volumes: [/tmp, /var/tmp]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: |
          git config --global --add safe.directory "$PWD"
          rustup target add aarch64-unknown-linux-gnu
      - run: make release-notes TAG="$GITHUB_REF_NAME"
      - run: make test-dist
      - run: make release-files
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: |
            target/release-notes.txt
            target/release-files
          if-no-files-found: error
      - uses: actions/upload-pages-artifact@v3
        with:
          path: target/book

  packages:
    needs: build
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file release-notes.txt release-files/*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}

  image:
    needs: build
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        include:
          - {debian: 12, postgresql: 15}
          - {debian: 13, postgresql: 17}
    env:
      IMAGE: ${{ vars.IMAGE }}:${{ github.ref_name }}-pg${{ matrix.postgresql }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: target
      - run: make image DEBIAN=${{ matrix.debian }} PG=${{ matrix.postgresql }} PACKAGE="$(echo target/release-files/*_amd64.deb)"
      - run: podman run --rm --entrypoint primacy localhost/primacy demo --scenario kill-node
      - run: |
          podman login --username "$REGISTRY_USER" --password-stdin "${IMAGE%%/*}" <<< "$REGISTRY_PASSWORD"
          podman push localhost/primacy "$IMAGE"
        env:
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}

  book:
    needs: packages
    runs-on: ubuntu-latest
    permissions:
      pages: write
      id-token: write
    environment: github-pages
    steps:
      - uses: actions/deploy-pages@v4
