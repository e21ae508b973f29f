"""The lab's own mounts."""

from pathlib import Path

import pytest

from lab.hosts import format_srv_mounts
from lab.workspace import run

pytestmark = pytest.mark.full


def test_checkout_below_srv_stays_visible_in_a_host_s_own_srv(tmp_path: Path) -> None:
    prepare = "mount -t tmpfs tmpfs /srv; mkdir -p '/srv/my checkout/.venv' /srv/other; touch '/srv/my checkout/code'"
    mounts = format_srv_mounts(tmp_path, [Path("/srv/my checkout/.venv"), Path("/srv/my checkout"), Path("/usr")])
    inspect = "touch /srv/data; rm '/srv/my checkout/code' || find /srv -type f | sort; ls /srv"

    output = run("unshare", "--mount", "sh", "-ec", "; ".join([prepare, *mounts, inspect]))

    assert output.splitlines() == ["/srv/data", "/srv/my checkout/code", "data", "my checkout"]
    assert (tmp_path / "data").exists()
