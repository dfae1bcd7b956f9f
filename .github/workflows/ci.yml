name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  checks:
    name: .ci/run
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
      - run: rustup toolchain install stable --profile minimal --component rustfmt,clippy && rustup default stable
      - run: rustup target add aarch64-apple-darwin x86_64-pc-windows-msvc
      # The tests with failing syncs attach strace to a running node.
      - run: sudo sysctl kernel.yama.ptrace_scope=0
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: .ci/run

  macos:
    name: macOS
    runs-on: macos-latest
    timeout-minutes: 120
    env:
      RUSTFLAGS: -D warnings
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - run: cargo xtask cluster
      - run: cargo xtask test

  windows:
    name: Windows
    runs-on: windows-latest
    timeout-minutes: 120
    env:
      RUSTFLAGS: -D warnings
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - name: Test the library and the tutorial
        run: >
          cargo test --locked --no-fail-fast
          --package coracle --package coracle-node --package coracle-typed --package coracle-tutorial
          --package 'coracle-storage*' --package 'coracle-transport*'
      - name: Check that the server and xtask point to WSL
        run: |
          for package in coracle-server xtask; do
            cargo build --locked --package "$package"
            (cargo run --quiet --package "$package" 2>&1 || true) | grep WSL
          done

  minimum-rust:
    name: Minimum Rust version
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      # The version is that of `rust-version` in Cargo.toml.
      - run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          cargo "+$version" build --locked --workspace

  single-crates:
    name: Each crate with only its own features
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - run: cargo xtask check-alone --exact
      - run: cargo test --locked --package coracle --no-default-features --features file-redb,memory --test integration without_sled

  documentation:
    name: API documentation
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - run: RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps

  simulators:
    name: Simulators
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - run: cargo xtask sim --seeds 150
      - run: cargo xtask sim --faults slow --seeds 30
      - run: cargo xtask sim --server --all-profiles --each-workload --minutes 15

  bugs:
    name: Deliberate bugs
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - run: CORACLE_TEST_FULL=1 cargo test --locked --profile dev --package coracle-sim --features bugs --test bugs --test schedules
      - run: cargo xtask sim --server --bugs

  releases:
    name: Released versions and long tests
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      # The old binaries and examples are built from the history.
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - run: sudo sysctl kernel.yama.ptrace_scope=0
      - run: cargo xtask soak --only tests,examples,upgrades

  browser:
    name: Core as WebAssembly
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6
      - run: |
          rustup toolchain install stable --profile minimal --target wasm32-unknown-unknown
          rustup default stable
      - run: cargo build --locked --release --target wasm32-unknown-unknown --manifest-path examples/browser/wasm/Cargo.toml
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: node examples/browser/run.mjs

  clients:
    name: Clients in other languages
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: cargo xtask clients --all
      - run: |
          export CORACLE_TEST_FULL=1
          cargo test --locked --package coracle-tests --test integration -- other_languages:: redis_clients::

  packaging:
    name: Packages, Helm chart and Compose file
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - run: sudo apt-get update && sudo apt-get install --yes python3-yaml redis-tools
      - run: helm lint --strict packaging/helm/coracle
      - run: docker compose --file packaging/compose/compose.yaml config --quiet
      - run: cargo build --locked --package coracle-server
      - run: cargo xtask dist --binary target/debug/coracle
      - run: sudo python3 -B tests/runbooks/run.py target/debug/coracle
      - run: sudo python3 -B tests/packaging/compose.py target/debug/coracle
      - run: sudo python3 -B tests/packaging/chart.py target/debug/coracle

  dependencies:
    name: cargo deny
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6
      # Checks advisories, licences and sources by the rules in deny.toml.
      - uses: EmbarkStudios/cargo-deny-action@v2
