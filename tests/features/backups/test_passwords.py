"""The passwords that nodes get are stretched, as the guide describes."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from lab.cluster import ROOT
from swarmlet.features.backups.core.access import derive_password, derive_password_id


@pytest.mark.needs("openssl")
def test_the_guide_derives_a_volume_s_password_with_scrypt(tmp_path: Path) -> None:
    (script,) = re.findall(r"(?ms)^(path=volumes/.*?)^restic ", (ROOT / "docs/guides/backups.md").read_text())
    (tmp_path / "password").write_text("a" * 32 + "\n")

    command = ["sh", "-ec", f'{script}printf %s "$RESTIC_PASSWORD"']
    derived = subprocess.check_output(command, cwd=tmp_path, env={"PATH": os.environ["PATH"]}, text=True)

    assert "SCRYPT" in script and derived == derive_password("a" * 32, "volumes/shop/shop_data")


def test_the_public_id_of_a_password_differs_between_repositories() -> None:
    assert derive_password_id("main", "default") != derive_password_id("main", "nas")
