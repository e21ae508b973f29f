"""Following a reboot through the host that reboots."""

from pathlib import Path

import pytest

from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.machines.commands.machine.reboot import follow_reboot
from swarmlet.features.machines.schema.reboots import RebootView


def test_only_host_that_does_not_return_is_reported_after_the_health_timeout(tmp_path: Path) -> None:
    client = ApiClient(f"unix://{tmp_path}/api.sock")

    with pytest.raises(ActionFailed, match=r"has not responded for .*: check the console"):
        follow_reboot(client, RebootView(id="r", is_active=True, health_timeout_s=0.5))
