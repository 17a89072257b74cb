name: Packages

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The images are made of Debian's packages.
    container: rust:1.100
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/release
      - uses: actions/upload-artifact@v7
        with:
          name: packages
          path: target/dist
