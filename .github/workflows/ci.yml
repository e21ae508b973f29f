# Static checks, the fast tier and the cluster tier: the same as `sudo .ci/run`.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The lab needs Debian, and root's privileges for Podman. Podman's storage in /tmp must not be on an overlay.
    container:
      image: debian:12
      options: --privileged --init --cgroupns=host
      volumes: [/tmp]
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends ca-certificates git procps python3 python3-venv
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: {persist-credentials: false, fetch-depth: 0} # the upgrade tests run earlier commits
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with: {micromamba-binary-path: /usr/local/bin/micromamba, init-shell: none}
      - name: Install Python 3.15 and Node.js 26
        run: |
          micromamba create --yes --prefix /opt/languages --channel conda-forge python=3.15 pip nodejs=26
          ln --symbolic /opt/languages/bin/python3.15 /opt/languages/bin/node /opt/languages/bin/npm /usr/local/bin
      - run: git config --system --add safe.directory "$PWD" && .ci/run
