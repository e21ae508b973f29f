"""A project is adopted on a node that has a small disk, and that is not the only one of its cluster."""

import pytest

from lab import conda_tools, disk
from lab.adoption import docker_node
from lab.volumes import volumes_directory

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]


def test_project_stays_with_docker_until_its_node_has_room() -> None:
    if reason := conda_tools.why_unavailable("postgresql18") or conda_tools.why_unavailable("docker-compose"):
        pytest.skip(reason)
    with docker_node(node_count=2, volumes_disk_mib=2000) as node, node.writing():
        volumes = volumes_directory(node.agent)
        disk.leave_free(node.agent, 300, volumes)
        assert "Nothing was changed" in node.cli("adopt", "--yes", succeeds=False)
        disk.free(node.agent, volumes)

        node.hook("stop", f"cat /dev/zero >{volumes / disk.FILLER}; echo late >uploads/late")
        assert "No space left" in node.cli("adopt", "--yes", succeeds=False)
        node.check_only_server("docker")
        disk.free(node.agent, volumes)

        node.cli("adopt", "--yes")
        node.check_only_server("swarmlet")
