"""The setup script on a fresh server with real systemd, and its user data under the real `cloud-init schema`."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from lab import distribution
from lab.servers import prepare_root, server_lab
from swarmlet.features.machines.bootstrap.script import SCRIPT_PATH, render_user_data
from swarmlet.features.machines.release import Target, build_release
from swarmlet.model.releases.archives import StoredRelease

pytestmark = pytest.mark.full

CLOUD_INIT_PACKAGES = (
    "cloud-init python3-configobj python3-six python3-jsonpatch python3-json-pointer python3-serial python3-netifaces "
    "python3-oauthlib"
)


def test_user_data_passes_the_schema_of_cloud_init(tmp_path: Path) -> None:
    # Installing cloud-init would let it reconfigure this machine at the next boot.
    unpack = f"apt-get download -qq {CLOUD_INIT_PACKAGES}; for file in *.deb; do dpkg-deb -x $file .; done"
    subprocess.run(["sh", "-ec", unpack], cwd=tmp_path, check=True)
    release = StoredRelease(
        digest="a" * 64, size_bytes=1, id="1-aaaaaaaaaaaa", version="1", feature_level=1, targets=(), manifest=""
    )
    document = render_user_data(f"swjoin1-{'a' * 64}-{'b' * 32}", ["192.0.2.1:8421"], release, "node-1")

    def validate(text: str) -> subprocess.CompletedProcess[str]:
        (tmp_path / "user-data").write_text(text)
        argv = [sys.executable, "usr/bin/cloud-init", "schema", "--config-file", "user-data"]
        environment = os.environ | {"PYTHONPATH": "usr/lib/python3/dist-packages"}
        return subprocess.run(argv, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    valid = validate(document)
    assert (valid.returncode, valid.stdout[:5]) == (0, "Valid"), valid.stderr
    assert validate(document.replace("permissions:", "mode:")).returncode == 1


def test_a_fresh_server_joins_by_user_data_and_a_second_run_changes_nothing() -> None:
    try:
        prepare_root("bookworm", preinstalled=True)
    except distribution.CantBeHad as reason:
        pytest.skip(str(reason))
    release = build_release([Target("3.11", "amd64")])
    with server_lab() as lab:
        voter, fresh = lab.create(preinstalled=True), lab.create("fresh", preinstalled=True)
        shutil.copy(release.path, voter.path("/root/release.tar"))
        voter.run("cd /root; tar -xf release.tar; sh install.sh; swarmlet init", timeout_s=900)
        document = yaml.safe_load(voter.run("swarmlet machine cloud-init --release /root/release.tar"))
        script = document["write_files"][0]["content"]
        secret = script.partition("\ntoken=")[2].split()[0][-32:]
        for server in (voter, fresh):
            server.path(SCRIPT_PATH).write_text(script)

        assert "already configured" in voter.run(f"! sh {SCRIPT_PATH} 2>&1")
        output = fresh.run(f"export token=inherited; {{ {document['runcmd'][0]}; }} 2>&1", timeout_s=900)

        assert "fresh has joined" in output
        assert "fresh" in voter.run("swarmlet machine ls -o name").split()
        assert fresh.run("readlink /opt/swarmlet/current; ls /var/tmp | grep swarmlet-setup || true") == (
            f"releases/{release.id}"
        )
        assert secret not in output + fresh.run("journalctl") + voter.run("journalctl")
        assert (
            fresh.run(f"grep -rls {secret} /etc /root /var/log /var/lib/swarmlet /opt/swarmlet/.cluster || true") == ""
        )
        fresh.path(SCRIPT_PATH).write_text(script)
        assert fresh.run(f"sh {SCRIPT_PATH} 2>&1") == "this host has already joined"
        # An interruption after the token was spent, but before the agent started.
        fresh.run("systemctl disable --now swarmlet; rm /etc/swarmlet/node.toml")
        assert "fresh has joined" in fresh.run(f"sh {SCRIPT_PATH} 2>&1")
