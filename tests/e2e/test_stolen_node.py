"""An attacker with a worker's keys against real agents, then role changes and node removal. Test order matters."""

import asyncio
import json
import re
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection

import msgspec
import pytest

from lab import image
from lab.cluster import ROOT, Agent, Cluster, cluster, eventually, fetch_body
from lab.rpcs import raw_call, raw_stream
from lab.stolen_node import AGENT_PORT, RELAY_PORT, event_count, hold_relay, id_of, lineage_of, posing_as
from swarmlet.cluster.pki.trust_file import load_trust_bundle
from swarmlet.cluster.raft.consensus import RAFT, READ_INDEX, SUBMIT
from swarmlet.cluster.raft.core import messages
from swarmlet.cluster.raft.core.codec import VersionedMessageCodec
from swarmlet.cluster.raft.core.durable import Entry, EntryKind, Membership
from swarmlet.cluster.store.codec import encode_transaction
from swarmlet.cluster.transport import NOT_PERMITTED, CallFailed, PeerUnavailable, RemoteError, Rpc, StreamRpc
from swarmlet.dataplane.proxy.relay import RelayHeader, encode_forwarded_header, encode_header
from swarmlet.features.secrets.calls import ENCRYPTED_FIELD_RPCS, KeyRequest
from swarmlet.features.secrets.texts import TEXTS_RPC
from swarmlet.model.transaction import Delete, Put, Transaction
from swarmlet.network.floating_ips.rpc import LEASE_RPC
from swarmlet.network.routing.stats_rpc import PORT_STATS
from swarmlet.node import task_calls

pytestmark = pytest.mark.cluster

WITHIN_S = 60.0
TERM = 1_000_000
WEB = {"image": image.NAME, "command": ["web"], "stop_grace_period": "0s"}
PLANTED = "planted-in-the-environment"
INGRESS_PORT = 8088
INGRESS = f"ingress.http_port={INGRESS_PORT}", "ingress.https_port=0", 'ingress.nodes=["node4"]'
BANK = {
    "db": {
        **WEB,
        "expose": [8080],
        "x-swarmlet": {"allow_from": ["app"]},
        "deploy": {"placement": {"constraints": ["node.hostname == node1"]}},
    },
    "site": {
        **WEB,
        "x-swarmlet": {"ingress": {"port": 8080, "headers": {"response": {"X-Token": f"{PLANTED}-header"}}}},
        "deploy": {"placement": {"constraints": ["node.hostname == node1"]}},
    },
    "app": {
        **WEB,
        "command": ["sh", "-c", f"echo $$WORD {PLANTED}; exec sleep 600"],
        "labels": {"token": PLANTED},
        "healthcheck": {"test": ["CMD", "test", PLANTED, "=", PLANTED], "interval": "1s"},
        "environment": {"WORD": PLANTED},
        "deploy": {"placement": {"constraints": ["node.hostname == node4"]}},
    },
}


@pytest.fixture(scope="module")
def hosts_lab() -> Iterator[Cluster]:
    """Three voters, then two workers."""
    with cluster(5, "process", workers=2) as lab:
        lab.start(*(argument for setting in INGRESS for argument in ("--set", setting)))
        web = {**WEB, "ports": ["8080:8080"], "deploy": {"mode": "global"}}
        lazy = {**WEB, "ports": ["8081:8080"], "x-swarmlet": {"scale_to_zero": {"idle": "5s"}}}
        lab.deploy("shop", json.dumps({"services": {"web": web, "lazy": lazy}}))
        lab.deploy("bank", json.dumps({"services": BANK}))
        lab.wait_converged("shop", WITHIN_S)
        lab.wait_converged("bank", WITHIN_S)
        yield lab


def wait_for_voters(agent: Agent, *voters: Agent) -> None:
    def have_settled() -> bool:
        status, names = agent.get("/v1/status"), {voter.name for voter in voters}
        return set(status["voters"]) == names and status["leader"] in names and not agent.get("/v1/voters")["changing"]

    eventually("the voters have changed", have_settled, WITHIN_S, 0.1)


def wait_until_it_knows(removed: Agent) -> None:
    eventually("it says so", lambda: "was removed" in str(removed.get("/v1/status")["problems"]), WITHIN_S, 0.1)


async def refusal(lab: Cluster, victim: Agent, method: Rpc | StreamRpc, body: bytes = b"") -> str:
    async with posing_as(victim, lab) as thief, asyncio.timeout(WITHIN_S):
        leader = id_of(lab.leader())
        with pytest.raises(RemoteError) as refused:
            if isinstance(method, StreamRpc):
                await anext(thief.stream(leader, raw_stream(method.name), body))
            else:
                await thief.call(leader, raw_call(method.name), body, WITHIN_S)
        return refused.value.code


@pytest.mark.parametrize("key", ["services/shop.web", "nodes/{other}", "identities/{own}", "trust/cluster"])
async def test_t2_1_a_worker_cannot_write(hosts_lab: Cluster, key: str) -> None:
    key = key.format(other=id_of(hosts_lab.agents[0]), own=id_of(hosts_lab.agents[4]))

    for operation in (Delete(key), Put(key, b"{}")):
        assert (
            await refusal(hosts_lab, hosts_lab.agents[4], SUBMIT, encode_transaction(Transaction((), (operation,))))
            == NOT_PERMITTED
        )


@pytest.mark.parametrize(
    ("message", "epochs_ahead"),
    [
        (messages.PreVoteRequest(TERM, TERM, TERM), 0),
        (messages.VoteRequest(TERM, TERM, TERM, by_transfer=True), 0),
        (messages.AppendEntries(TERM, 0, 0, 1, (Entry(1, TERM, EntryKind.NOOP, b""),)), 0),
        (messages.InstallSnapshot(TERM, TERM, TERM, Membership(frozenset(), frozenset()), 0, b"", done=True), 0),
        (messages.TimeoutNow(TERM), 0),
        (messages.StaleTerm(TERM), 0),
        (messages.HeartbeatResponse(TERM, 1), 0),
        (messages.Heartbeat(1, 1, 0), 1),
    ],
    ids=lambda stored: type(stored).__name__,
)
async def test_t2_2_raft_messages_from_a_worker_are_dropped(
    hosts_lab: Cluster, message: messages.Message, epochs_ahead: int
) -> None:
    lineage = lineage_of(hosts_lab.agents[4])
    envelope = msgspec.msgpack.encode(lineage._replace(epoch=lineage.epoch + epochs_ahead))
    wire = VersionedMessageCodec(envelope=bytes([len(envelope)]) + envelope)
    async with posing_as(hosts_lab.agents[4], hosts_lab) as thief:
        for agent in hosts_lab.agents[:4]:
            before = event_count(agent, "messages_not_permitted")

            assert thief.notify(id_of(agent), RAFT, wire.encode(id_of(agent), message))

            await asyncio.to_thread(
                eventually,
                "it is dropped",
                lambda a=agent, n=before: event_count(a, "messages_not_permitted") > n,
                WITHIN_S,
            )
            assert agent.get("/v1/voters")["term"] < TERM


@pytest.mark.parametrize("method", [task_calls.LOGS, task_calls.RETRY, PORT_STATS], ids=lambda rpc: rpc.name)
async def test_t2_3_worker_cannot_call_rpcs_reserved_for_other_roles(
    hosts_lab: Cluster, method: Rpc | StreamRpc
) -> None:
    assert await refusal(hosts_lab, hosts_lab.agents[4], method) == NOT_PERMITTED


async def test_t2_11_worker_can_decrypt_only_its_own_tasks_sensitive_fields(hosts_lab: Cluster) -> None:
    voter, stolen, (task,) = hosts_lab.agents[0], hosts_lab.agents[4], hosts_lab.tasks("bank.app")
    eventually("the task has it", lambda: voter.cli("task", "output", "bank.app").stdout.count(PLANTED) == 2, WITHIN_S)
    assert stolen.get("/v1/services?consistency=linearizable")["items"]

    disk = b"".join(path.read_bytes() for path in stolen.data_directory.glob("raft.db*"))

    assert b"WORD" in disk and PLANTED.encode() not in disk
    for method in ENCRYPTED_FIELD_RPCS.values():
        assert (
            await refusal(hosts_lab, stolen, method, msgspec.msgpack.encode(KeyRequest(0, task["id"]))) == "KeysRefused"
        )


async def test_t2_11_only_the_workers_that_need_them_get_probes_and_headers(hosts_lab: Cluster) -> None:
    def fetch_header() -> str | None:
        with closing(HTTPConnection(hosts_lab.agents[3].host.address, INGRESS_PORT, timeout=5)) as connection:
            connection.request("GET", "/")
            return connection.getresponse().getheader("X-Token")

    eventually("the ingress node sets the header", lambda: fetch_header() == f"{PLANTED}-header", WITHIN_S)
    disk = b"".join(file.read_bytes() for file in hosts_lab.agents[4].data_directory.glob("raft.db*"))
    texts = sorted({text.decode() for text in re.findall(rb"\0bank:[A-Za-z0-9+/]+=*", disk)})

    assert len(texts) >= 4
    assert (
        await refusal(hosts_lab, hosts_lab.agents[4], TEXTS_RPC, msgspec.msgpack.encode(KeyRequest(0, texts)))
        == "KeysRefused"
    )


async def test_t2_12_only_a_worker_that_runs_a_caller_reaches_a_service_with_allow_from(hosts_lab: Cluster) -> None:
    (called, third), (task,) = map(id_of, hosts_lab.agents[:2]), hosts_lab.tasks("bank.db")
    async with (
        posing_as(hosts_lab.agents[3], hosts_lab, RELAY_PORT) as caller,
        posing_as(hosts_lab.agents[4], hosts_lab, RELAY_PORT) as thief,
    ):
        for claims in ({}, {"client": "127.0.0.1", "caller": "bank.app"}):
            header = encode_header(RelayHeader(task["id"], 8080, **claims))
            for way in ((called, header), (third, encode_forwarded_header(called, header))):
                await caller.open_relay(*way, asyncio.Protocol, WITHIN_S)
                with pytest.raises(RemoteError, match="runs none of the clients"):
                    await thief.open_relay(*way, asyncio.Protocol, WITHIN_S)


async def test_t2_13_malformed_messages_do_not_fill_the_log(hosts_lab: Cluster) -> None:
    leader, count = hosts_lab.leader(), 100
    async with posing_as(hosts_lab.agents[4], hosts_lab) as thief:
        for _ in range(count):
            with pytest.raises(RemoteError):
                await thief.call(id_of(leader), raw_call(LEASE_RPC.name), b"\xc1", WITHIN_S)

    assert 0 < leader.log_file.read_text().count("message_malformed") < count / 5


async def test_t9_13_data_plane_key_is_valid_only_for_relays(hosts_lab: Cluster) -> None:
    async with posing_as(hosts_lab.agents[4], hosts_lab, RELAY_PORT) as asking:
        for agent in hosts_lab.agents[:4]:
            with pytest.raises(PeerUnavailable, match="valid for relays only"):
                await asking.call(id_of(agent), READ_INDEX, None, WITHIN_S)


def test_a_client_of_a_worker_wakes_a_sleeping_service(hosts_lab: Cluster) -> None:
    eventually("it sleeps", lambda: not hosts_lab.tasks("shop.lazy"), WITHIN_S, 0.1)

    eventually("it answers", lambda: fetch_body(hosts_lab.agents[4].host.address, 8081), WITHIN_S)


def test_offline_worker_follows_a_leader_promoted_in_its_absence(hosts_lab: Cluster) -> None:
    first, _, _, promoted, away = hosts_lab.agents
    assert first.cli("machine", "ls").stdout.count(" worker ") == 2
    away.stop()
    config = (
        "--config",
        str(ROOT / "configs/node2.toml"),
        *away.settings(hosts_lab.addresses),
        "--set",
        f"name={away.name}",
    )
    assert (
        "not have the role voter" in away.cli("cluster", "recover", "--survivor", "--yes", *config, check=False).stderr
    )
    first.cli("machine", "promote", promoted.name)
    first.request("PUT", "/v1/voters", {"voters": [promoted.name]})
    wait_for_voters(first, promoted)

    away.start(hosts_lab.addresses)

    wait_for_voters(away, promoted)


async def test_t2_10_demoted_leader_steps_down_and_cannot_write(hosts_lab: Cluster) -> None:
    *voters, demoted, _ = hosts_lab.agents
    (known_root,) = load_trust_bundle(demoted.data_directory).roots
    async with posing_as(demoted, hosts_lab) as thief:
        assert "was a voter" in voters[0].cli("machine", "demote", demoted.name).stdout

        # the latter if its root CA is already retired
        with pytest.raises(CallFailed, match=r"its role does not allow it|unavailable"):
            await thief.call(id_of(voters[0]), SUBMIT, b"", WITHIN_S)
    wait_for_voters(voters[0], *voters)
    for agent in hosts_lab.agents:
        eventually(
            "the root is replaced",
            lambda a=agent: known_root not in load_trust_bundle(a.data_directory).roots,
            WITHIN_S,
            0.1,
        )
    assert await refusal(hosts_lab, demoted, SUBMIT) == NOT_PERMITTED


async def test_t2_8_a_removed_node_is_cut_off_everywhere_and_stays_so(hosts_lab: Cluster) -> None:
    *others, stolen = hosts_lab.agents
    hosts_lab.wait_converged("shop", WITHIN_S)
    tasks = {task["node"]: task["id"] for task in hosts_lab.tasks("shop.web")}
    async with posing_as(stolen, hosts_lab, AGENT_PORT) as thief, posing_as(stolen, hosts_lab, RELAY_PORT) as proxy:
        ways = [(proxy, id_of(agent), tasks[agent.name], 8080) for agent in others]
        relays = [await hold_relay(*way) for way in ways]

        assert "removed" in others[0].cli("machine", "rm", "--force", stolen.name, "--yes").stdout

        await asyncio.wait_for(asyncio.gather(*(relay.ended for relay in relays)), WITHIN_S)
        others[3].stop()
        others[3].start(hosts_lab.addresses)
        wait_for_voters(others[3], *others[:3])
        for way in ways:
            with pytest.raises(PeerUnavailable):
                await hold_relay(*way)
        with pytest.raises(CallFailed):
            await thief.call(id_of(others[0]), READ_INDEX, None, WITHIN_S)
    wait_until_it_knows(stolen)
    stolen.stop()
    eventually("it has left Raft", lambda: len(others[0].get("/v1/voters")["items"]) == len(others), WITHIN_S)
    assert [item["name"] for item in others[0].get("/v1/nodes")["items"]] == [other.name for other in others]


def test_cluster_survives_the_removal_of_its_leader(hosts_lab: Cluster) -> None:
    leader = hosts_lab.leader()
    others = [agent for agent in hosts_lab.agents[:4] if agent is not leader]
    others[0].request("PUT", f"/v1/nodes/{others[2].name}/role", {"role": "voter"})

    assert "rotate every secret" in others[0].cli("machine", "rm", "--force", leader.name, "--yes").stdout

    wait_for_voters(others[0], *others)
    wait_until_it_knows(leader)
