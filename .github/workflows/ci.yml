# Runs .ci/run for each change, and each part of .ci/nightly in a job of its own every night.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  plan:
    runs-on: ubuntu-latest
    outputs:
      commands: ${{ steps.plan.outputs.commands }}
    steps:
      - uses: actions/checkout@v4
      - id: plan
        shell: bash
        run: |
          case $GITHUB_EVENT_NAME in
            push | pull_request) commands=.ci/run ;;
            *) commands=$(.ci/nightly --list | sed 's|^|.ci/nightly |') ;;
          esac
          echo "commands=$(jq --compact-output --null-input --raw-input '[inputs]' <<< "$commands")" >> "$GITHUB_OUTPUT"

  run:
    needs: plan
    name: ${{ matrix.command }}
    strategy:
      fail-fast: false
      matrix:
        command: ${{ fromJSON(needs.plan.outputs.commands) }}
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # The scripts install from Debian 12. The tests need root for namespaces, a process 1 that reaps, and file systems for overlays.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --shm-size 1g
      volumes: [/tmp, /var/tmp]
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build the released commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: |
          git config --global --add safe.directory "$PWD"
          rustup component add rustfmt clippy
      - run: ${{ matrix.command }}
        env:
          # The profile `sim` is incremental, but no job builds twice.
          CARGO_INCREMENTAL: 0
