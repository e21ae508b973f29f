"""The checks that precede a machine's removal."""

from pathlib import Path

import pytest

from swarmlet.api.schema import RaftRole
from swarmlet.api.schema.nodes import NodeView
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.machines.commands.provisioning.removal import _remove_pool_machine


def test_a_pool_machine_with_backups_is_not_touched(tmp_path: Path) -> None:
    data = ["backups of volume db"]
    node = NodeView(id="n", name="n", address="", liveness="alive", status="up", role=RaftRole.NONE, retained_data=data)

    with pytest.raises(ActionFailed, match="would destroy backups of volume db"):
        _remove_pool_machine(ApiClient(f"unix://{tmp_path}/absent"), node, yes=True)
