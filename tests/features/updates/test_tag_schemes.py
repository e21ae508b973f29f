"""Repositories that number their rebuilds by the clock, or that still list the tags of an earlier scheme."""

import pytest

from lab.signing import Repository
from swarmlet.features.updates.core.watches import DAY_S
from tests.features.updates.test_channels import MINORS, list_offers, publish
from tests.features.updates.test_updater import Leader, leader

__all__ = ["leader"]


async def test_a_rebuild_with_a_later_timestamp_is_a_patch(leader: Leader, repository: Repository) -> None:
    publish(repository, "9.7-1770267347 9.7-1771346502 9.7-1773204619 9.8-1777000000 9.8-1779000000")
    await leader.deploy(f"{repository.name}:9.7-1771346502")

    assert await list_offers(leader) == ["9.7-1773204619", "9.8-1779000000"]


async def test_a_date_in_the_place_of_the_minor_version_is_no_update(leader: Leader, repository: Repository) -> None:
    publish(repository, "1.4.10 1.5.0 1.20231001.0")
    await leader.deploy(f"{repository.name}:1.4.10", **MINORS)

    await leader.run()

    assert leader.list_messages() == ["from 1.4.10 to 1.5.0"]


@pytest.mark.parametrize(("old_tag_count", "quiet_days"), [(12, 0), (1, 61)])
async def test_tags_of_an_earlier_scheme_do_not_turn_a_pre_release_into_a_release(
    leader: Leader, repository: Repository, old_tag_count: int, quiet_days: int
) -> None:
    publish(repository, " ".join(f"2021.12.{day + 1}" for day in range(old_tag_count)))
    publish(repository, "10.11.4", latest="10.11.4")
    await leader.deploy(f"{repository.name}:10.11.4")
    assert await list_offers(leader) == []

    leader.skipped_s = quiet_days * DAY_S
    publish(repository, "10.12.0")

    assert await list_offers(leader) == ["10.12.0?"]
