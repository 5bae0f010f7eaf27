# Tests what the lab cannot: Ubuntu, real arm64 machines, Docker's own packages and the default
# Consul. The runners come with docker-ce from Docker's repository, which nodeagent keeps.
name: Ubuntu

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  one-node:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-22.04, ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: tools/smoke_test.sh --yes
