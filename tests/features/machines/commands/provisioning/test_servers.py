"""Creating a cluster's first servers at a provider."""

import json
import sys
from pathlib import Path

import pytest

from swarmlet.errors import SwarmletError
from swarmlet.features.machines.commands.provisioning.servers import create_servers
from tests.features.machines.providers.endpoint import serve
from tests.features.machines.providers.test_hetzner import TOKEN, Cloud, an_action


@pytest.mark.parametrize(("ssh_key", "message"), [("bob", "no SSH key bob"), ("ada", "start_server failed")])
def test_a_server_that_cannot_work_is_reported_at_once_and_not_left_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ssh_key: str, message: str
) -> None:
    monkeypatch.setenv("HCLOUD_TOKEN", TOKEN)
    monkeypatch.setattr("sys.meta_path", list(sys.meta_path))  # the command adds a finder
    cloud = Cloud()
    cloud.actions.append(an_action(2, "start_server", "error", "action_failed"))
    file = tmp_path / "pool.yaml"

    with serve(cloud.respond) as url:
        settings = {"sizes": ["cx23"], "locations": ["fsn1"], "ssh_keys": [ssh_key], "endpoint": url}
        file.write_text(json.dumps({"provider": "hetzner", "credentials": ["HCLOUD_TOKEN"], "settings": settings}))
        with pytest.raises(SwarmletError, match=message):
            create_servers(["prod-1"], file, None, yes=True)

    assert not cloud.servers
