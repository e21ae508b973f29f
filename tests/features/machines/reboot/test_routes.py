"""Starting and aborting a rolling reboot through the API. No leader duty runs, so nothing follows from it."""

import json
from pathlib import Path

from swarmlet.node.container_files import ContainerFiles
from swarmlet.node.task_calls import TaskRpc
from tests.api.api_builders import TOKEN
from tests.api.populated_cluster import a_cluster_with_workloads


async def test_reboot_starts_only_with_its_consequences_accepted_and_excludes_another(tmp_path: Path) -> None:
    async with a_cluster_with_workloads(tmp_path) as cluster:
        (plan,) = (await cluster.send("GET reboot/plan", None))["nodes"]
        accepted = {"nodes": ["node1"], "accepts_quorum_loss": True, "accepted_downtime": plan["downtime"]}

        async def find_refusal(request: dict[str, object]) -> str:
            status, text = await cluster.api.ask(TOKEN, "POST /v1/reboot", json=request)
            assert status == 409
            return text

        assert "bank" in plan["stacks_at_risk"]
        assert "would lose its quorum" in await find_refusal(accepted | {"accepts_quorum_loss": False})
        assert "would be down" in await find_refusal(accepted | {"accepted_downtime": []})
        assert (await cluster.send("POST reboot", accepted))["remaining"] == ["node1"]
        assert "a reboot is in progress" in await find_refusal(accepted)
        assert not (await cluster.send("DELETE reboot", None))["is_active"]


async def test_reboot_needs_force_if_a_task_that_moves_has_files_outside_volumes(tmp_path: Path) -> None:
    async with a_cluster_with_workloads(tmp_path) as cluster:
        files = ContainerFiles(count=1, examples=["/app/secret.key"])
        cluster.api.agent.services[TaskRpc].files = {"bank.rolling": files, "bank.teller": files}  # type: ignore[attr-defined]
        (plan,) = (await cluster.send("GET reboot/plan", None))["nodes"]
        accepted = {"nodes": ["node1"], "accepts_quorum_loss": True, "accepted_downtime": plan["downtime"]}

        status, text = await cluster.api.ask(TOKEN, "POST /v1/reboot", json=accepted)

        (loss,) = plan["lost"]  # the task with a volume stays, and keeps its container
        assert "bank.rolling" in loss["text"] and (status, json.loads(text)["lost"]) == (409, [loss])
        assert (await cluster.send("POST reboot", accepted | {"force": True}))["is_active"]
