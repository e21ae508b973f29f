"""The API's lists of backups."""

from pathlib import Path

from swarmlet.model.backups import VolumeBackups
from swarmlet.model.transaction import build_write
from tests.api.api_builders import a_single_node_agent, an_api
from tests.features.backups.support import a_backup


async def test_the_backups_of_a_removed_stack_and_its_volume_are_listed(tmp_path: Path) -> None:
    backup = a_backup("removed", 1)
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        record = VolumeBackups(name="shop_data", stack="shop", created_at=0, backups=(backup,))
        await agent.consensus.submit(build_write(record, None))

        volume = await (await api.get("/v1/volume-backups/shop_data")).json()
        stack = await (await api.get("/v1/stack-backups/shop")).json()

        assert (volume["state"], volume["latest"]) == ("removed", backup.id)
        assert (stack["state"], stack["latest"]) == ("removed", backup.set_id)
        assert (await (await api.get("/v1/volume-backups")).json())["items"] == [volume]
        assert stack["sets"][0]["removed_volumes"] == ["shop_data"]
