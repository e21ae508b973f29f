"""One Debian 13 node on arm64 under qemu-user, installed from a release with the wheels of that architecture."""

import shutil
import subprocess

import pytest

from lab.cluster import ROOT
from lab.emulation import arm64_host, run_emulated
from swarmlet.features.machines.release import Target, build_release

pytestmark = pytest.mark.vm

COMPOSE = """
services:
  web:
    image: python:3
    command: sh -c 'uname -m >index.html; exec python3 -m http.server --bind 127.0.0.1 $$PORT'
    ports: ["8080:8000"]
"""
RUN = """
: >release/packages  # Podman cannot run here
# Emulation takes about 25 times the CPU time.
sed -i "s/cpu_s=20.0/cpu_s=500.0/; s/timeout_s=120.0/timeout_s=900.0/" \\
  release/swarmlet/features/deployments/plan/parser_process.py
sh release/install.sh
ip link set lo up
swarmlet agent --config single.toml --set runtime.kind=process &
timeout 600 sh -c 'until swarmlet status; do sleep 10; done'
mkdir -p /var/lib/swarmlet/images/python/3/bin
swarmlet deploy hello --timeout 600
python3 -c 'from urllib.request import urlopen; print(urlopen("http://127.0.0.1:8080/").read().decode())' >page
"""


def test_node_serves_a_task() -> None:
    release = build_release([Target("3.13", "arm64")])
    with arm64_host() as root:
        home = root / "root"
        (home / "release").mkdir()
        subprocess.run(["tar", "-xmf", release.path, "-C", home / "release"], check=True)
        shutil.copy(ROOT / "configs/single.toml", home)
        (home / "compose.yaml").write_text(COMPOSE)

        run_emulated(root, RUN)

        assert (home / "page").read_text().strip() == "aarch64"
