"""Repositories that number their rebuilds by the clock, or that still list the tags of an earlier scheme."""

from lab.signing import Repository
from tests.features.updates.test_channels import list_offers, publish
from tests.features.updates.test_updater import Leader, leader

__all__ = ["leader"]


async def test_a_rebuild_with_a_later_timestamp_is_a_patch(leader: Leader, repository: Repository) -> None:
    publish(repository, "9.7-1770267347 9.7-1771346502 9.7-1773204619 9.8-1777000000 9.8-1779000000")
    await leader.deploy(f"{repository.name}:9.7-1771346502")

    assert await list_offers(leader) == ["9.7-1773204619", "9.8-1779000000"]
