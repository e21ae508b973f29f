"""A new kind of stored object needs only a model and an entry in `KINDS`."""

from pathlib import Path

import pytest

from swarmlet._util.waiting import subscribe_to_signals, wait_for_event
from swarmlet.cluster.raft import write_gate
from swarmlet.cluster.recovery.backup_file import read_backup
from swarmlet.cluster.store import Store
from swarmlet.model.chunked_bytes import combine_chunks
from swarmlet.model.frozen import StoredModel, encode
from swarmlet.model.ids import RevisionHash, ServiceId, StackName
from swarmlet.model.kinds import KINDS, OWNED_BY_SERVICE, ObjectKind
from swarmlet.model.objects import Service
from swarmlet.model.releases.features import NeedsUpgrade
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.model.spec import ServiceSpec, TaskTemplate
from swarmlet.model.texts import PublicName
from swarmlet.model.transaction import Delete, Transaction, put
from swarmlet.workloads.controllers.changes.garbage_collection import collect_garbage
from tests.api.api_builders import a_single_node_agent, add_backup_recipient, an_api

TOYS = "toys/"
APP = Service(
    id=ServiceId("web.app"), stack=StackName("web"), revision=RevisionHash("r"),
    spec=ServiceSpec(name="app", template=TaskTemplate(image="app:1")),
)  # fmt: skip


class Toy(StoredModel, key=TOYS + "{name}"):
    name: PublicName
    service: ServiceId


CAR = Toy(name="car", service=APP.id)


@pytest.fixture(autouse=True)
def _toys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(KINDS, TOYS, ObjectKind(TOYS, Toy, owners=(OWNED_BY_SERVICE,)))  # type: ignore[arg-type]


async def test_new_kind_is_stored_watched_listed_backed_up_and_deleted_with_its_owner(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        consensus = agent.consensus
        state = consensus.replica.state

        with subscribe_to_signals(consensus.replica.changed) as woken:
            await consensus.submit(Transaction((), (put(APP.key, APP), put(CAR.key, CAR))))
            assert await wait_for_event(woken, 5.0)
        assert state.tables[TOYS].objects["car"].value == CAR
        assert list(state.tables[TOYS].by["service"][APP.id]) == ["car"]

        listed = await (await api.get("/v1/objects/toys")).json()
        assert [item["key"] for item in listed["items"]] == ["car"]

        await add_backup_recipient(api)
        (tmp_path / "backup").write_bytes(await (await api.get("/v1/backup")).read())
        kept = Store.restore(combine_chunks(read_backup(tmp_path / "backup")[1])).get(CAR.key)
        assert kept is not None and kept.value == encode(CAR)

        assert collect_garbage(state, ()) == []
        await consensus.submit(Transaction((), (Delete(APP.key),)))
        for transaction in collect_garbage(state, ()):
            assert (await consensus.submit(transaction)).succeeded
        assert state.tables[TOYS].objects == {}


async def test_new_kind_cannot_be_written_until_all_nodes_support_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_gate, "SUPPORTED_LEVEL", SUPPORTED_LEVEL + 1)
    monkeypatch.setitem(KINDS, TOYS, ObjectKind(TOYS, Toy, since=SUPPORTED_LEVEL + 1))  # type: ignore[arg-type]
    async with a_single_node_agent(tmp_path) as agent:
        with pytest.raises(NeedsUpgrade, match="an object under 'toys/' can't be used before all nodes are upgraded"):
            await agent.consensus.submit(Transaction((), (put(CAR.key, CAR),)))

        assert agent.consensus.store.get(CAR.key) is None


async def test_listing_an_unknown_kind_names_the_known_kinds(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        answer = await api.get("/v1/objects/gadgets")

        assert answer.status == 404
        assert "there is acme_accounts, activity, addresses, asleep, " in (await answer.json())["detail"]
