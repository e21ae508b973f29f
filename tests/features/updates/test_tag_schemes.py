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


@pytest.mark.parametrize(("created", "messages"), [("2022-06-01", []), ("2023-01-01", ["from 1.3.1 to 1.8.1259"])])
async def test_an_image_that_is_much_older_than_the_running_one_is_no_update(
    leader: Leader, repository: Repository, created: str, messages: list[str]
) -> None:
    repository.push("1.8.1259", created=f"{created}T00:00:00Z")
    repository.push("1.3.1", created="2023-03-01T00:00:00Z")
    await leader.deploy(f"{repository.name}:1.3.1", **MINORS)

    await leader.run()

    assert leader.list_messages() == messages
    assert any("its number may be wrong" in row["remark"] for row in await leader.list_rows()) == (not messages)
