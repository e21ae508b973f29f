"""Malicious join attempts against real agents: two voters and a worker."""

import asyncio
from base64 import b64encode
from collections.abc import Iterator
from random import SystemRandom
from typing import Any

import pytest

from lab.cluster import Agent, Cluster, cluster, eventually
from lab.stolen_node import id_of, posing_as
from swarmlet.client import ApiClient, NoAgentError
from swarmlet.cluster.identity.ca_controller import RENEW, RenewalRequest
from swarmlet.cluster.identity.join_client import JoinClient, JoinUnanswered
from swarmlet.cluster.pki.authority import parse_node_certificate
from swarmlet.cluster.pki.join_tokens import ParsedJoinToken
from swarmlet.cluster.pki.joining import JoinGreeting, JoinRefused, JoinRequest, JoinResponse
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.trust_file import TrustBundle
from swarmlet.cluster.transport.errors import RemoteError
from swarmlet.cluster.transport.join_stream import create_join_tls_context, join_stream
from swarmlet.features.nodes.endpoints import GET_CA
from swarmlet.model.frozen import decode, encode
from swarmlet.model.ids import Address, new_node_id

MESSAGE_BYTES_MAX = 1 << 20

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def three() -> Iterator[Cluster]:
    with cluster(3, "process", workers=1) as lab:
        lab.start()
        yield lab


@pytest.fixture
def voter(three: Cluster) -> Agent:
    return three.agents[0]


class Joiner:
    def __init__(self, **claims: Any) -> None:
        self.key, node = NodeKey.generate(), new_node_id(SystemRandom())
        self.request = JoinRequest(node=node, name=f"n{node}", keys=self.key.public).model_copy(update=claims)

    async def join(self, agent: Agent, token: ParsedJoinToken) -> TrustBundle:
        request = self.request.model_copy(update={"secret": token.secret})
        return await JoinClient([at(agent)], token).join("swarmlet", request, self.key)

    async def is_refused(self, agent: Agent, token: ParsedJoinToken, message: str) -> None:
        with pytest.raises(JoinRefused, match=message):
            await self.join(agent, token)


def at(agent: Agent) -> Address:
    return Address(agent.host.address, 8421)


def a_token(agent: Agent, **terms: object) -> ParsedJoinToken:
    return ParsedJoinToken.parse(agent.request("POST", "/v1/join-tokens", terms)["token"])


def last_token(agent: Agent) -> Any:
    return agent.get("/v1/join-tokens")["items"][-1]


async def test_a_join_takes_role_and_labels_from_its_token_and_can_be_repeated(voter: Agent) -> None:
    token, joiner = a_token(voter, labels={"disk": "ssd"}), Joiner()

    for _ in range(2):
        bundle = await joiner.join(voter, token)

    assert parse_node_certificate(bundle.certificate).role == "node"
    assert bundle.trusted_nodes.identities[joiner.request.node].labels == {"disk": "ssd"}
    assert last_token(voter)["used_by"] == [joiner.request.name]


async def test_t1_6_join_secret_is_not_sent_to_another_cluster(voter: Agent) -> None:
    await Joiner().is_refused(voter, a_token(voter)._replace(root_hash=bytes(32)), "belongs to another cluster")

    assert last_token(voter)["used_by"] == []


async def test_t1_6_join_secret_is_not_sent_to_a_worker_which_names_the_voters(three: Cluster, voter: Agent) -> None:
    client = JoinClient([at(three.agents[2])], a_token(voter))

    assert await client.cluster_name() == "swarmlet"
    assert id_of(three.agents[2]) not in client.voters


@pytest.mark.parametrize("secret", ["", "0" * 32])
async def test_t1_7_missing_or_guessed_token_is_rejected(voter: Agent, secret: str) -> None:
    await Joiner().is_refused(voter, a_token(voter)._replace(secret=secret), "token is unknown")


async def test_t1_7_expired_token_is_rejected(voter: Agent) -> None:
    await Joiner().is_refused(voter, a_token(voter, ttl_s=1e-6), "token is expired")


async def test_t1_7_revoked_token_is_rejected(three: Cluster, voter: Agent) -> None:
    token = a_token(voter)
    voter.cli("cluster", "join-token", "rm", last_token(voter)["id"], "--yes")

    await Joiner().is_refused(three.agents[1], token, "token is revoked")


async def test_t1_7_token_use_limit_holds_for_concurrent_joins_through_two_voters(three: Cluster, voter: Agent) -> None:
    token = a_token(voter, uses=2)

    ends = await asyncio.gather(
        *(Joiner().join(agent, token) for agent in three.agents[:2] * 3), return_exceptions=True
    )

    assert sum(isinstance(end, TrustBundle) for end in ends) == 2
    assert sum("token is used up" in str(end) for end in ends) == 4


async def test_t1_8_replayed_join_request_is_rejected(voter: Agent) -> None:
    joiner, recorded, answers = Joiner(secret=a_token(voter, uses=2).secret), b"", []
    for _ in range(2):
        async with join_stream(at(voter), create_join_tls_context()) as stream:
            nonce = decode(JoinGreeting, await stream.receive(MESSAGE_BYTES_MAX)).nonce
            stream.send(recorded := recorded or encode(joiner.request.sign_with(joiner.key, nonce)))
            answers.append(decode(JoinResponse, await stream.receive(MESSAGE_BYTES_MAX)))

    assert [answer.bundle is None for answer in answers] == [False, True]
    assert "not signed" in answers[1].problem


async def test_t1_9_join_cannot_take_over_another_nodes_id_name_or_key(voter: Agent) -> None:
    token, its_keys = a_token(voter), NodeKey.load_or_create(voter.data_directory).public

    await Joiner(node=id_of(voter), name=voter.name).is_refused(voter, token, "belongs to a node with other keys")
    await Joiner(node=id_of(voter), name=voter.name, keys=its_keys).is_refused(voter, token, "not signed")
    await Joiner(name=voter.name).is_refused(voter, token, "name node1 is taken")
    for copied, reported in (
        ({"wrapping": its_keys.wrapping}, "those of another node"),
        ({"wrapping": its_keys.wrapping + "\n"}, "malformed"),
        ({"wrapping": b64encode(bytes(32)).decode()}, "malformed"),
    ):
        joiner = Joiner()
        joiner.request = joiner.request.model_copy(update={"keys": joiner.key.public.model_copy(update=copied)})
        await joiner.is_refused(voter, token, reported)


async def test_t1_9_only_one_of_two_concurrent_joins_gets_a_name(three: Cluster, voter: Agent) -> None:
    joins = [Joiner(name="twin").join(agent, a_token(voter)) for agent in three.agents[:2]]

    ends = await asyncio.gather(*joins, return_exceptions=True)

    assert sorted("name twin is taken" in str(end) for end in ends) == [False, True]


async def test_t1_9_worker_cannot_obtain_a_voters_certificate(three: Cluster, voter: Agent) -> None:
    request = RenewalRequest(keys=NodeKey.load_or_create(voter.data_directory).public, certificate="")
    async with posing_as(three.agents[2], three) as thief:
        with pytest.raises(RemoteError, match="with these keys"):
            await thief.call(id_of(voter), RENEW, request, 20.0)


def test_a_join_request_without_a_relay_key_is_refused() -> None:
    with pytest.raises(JoinRefused, match="keys are malformed"):
        Joiner().request.check("a nonce")


async def test_node_with_another_clusters_log_is_rejected(voter: Agent) -> None:
    await Joiner(has_log=True).is_refused(voter, a_token(voter), "has a Raft log")


async def test_t1_10_removed_node_cannot_rejoin_with_its_key_or_token(voter: Agent) -> None:
    token, removed = a_token(voter, uses=5), Joiner(name="stolen")
    await removed.join(voter, token)

    voter.cli("machine", "rm", "--force", "stolen", "--yes")

    await removed.is_refused(voter, a_token(voter), "was removed")
    await Joiner().is_refused(voter, token, "known to a removed node")
    assert await Joiner(name="stolen").join(voter, a_token(voter))


async def test_t1_11_the_log_holds_no_token(three: Cluster, voter: Agent) -> None:
    token = a_token(voter, uses=2)
    await Joiner().join(voter, token)

    for agent in three.agents:
        for file in (agent.log_file, *agent.data_directory.glob("raft.db*")):
            assert token.secret.encode() not in file.read_bytes()
    await Joiner().is_refused(voter, token._replace(secret=last_token(voter)["id"]), "token is unknown")


@pytest.mark.parametrize("message", [b"", b"\xc1", b"\x81\x90\x01", b"\x91" * 2_000, bytes(100_000)], ids=len)
async def test_t1_12_malformed_or_huge_request_closes_the_connection(voter: Agent, message: bytes) -> None:
    async with join_stream(at(voter), create_join_tls_context()) as stream:
        await stream.receive(MESSAGE_BYTES_MAX)
        stream.send(message)
        with pytest.raises(ConnectionError):
            await stream.receive(MESSAGE_BYTES_MAX)

    assert "Traceback" not in voter.log_file.read_text()


async def test_t1_13_token_becomes_invalid_when_its_root_ca_is_retired(voter: Agent) -> None:
    token = a_token(voter, uses=5)
    voter.request("POST", "/v1/ca/rotate", {})
    assert await Joiner().join(voter, token)

    voter.request("POST", "/v1/ca/rotate", {"overlap_s": 0})
    eventually("the old roots retire", lambda: len(voter.get("/v1/ca")["roots"]) == 1, 60.0)

    await Joiner().is_refused(voter, token, "predates a CA rotation")
    await Joiner().is_refused(voter, a_token(voter)._replace(secret=token.secret), "from a retired root CA")


async def test_join_at_the_api_port_suggests_the_peer_port(voter: Agent) -> None:
    for host, why in ((voter.host.address, "does not accept joins"), ("127.0.0.254", "refused")):
        with pytest.raises(JoinUnanswered, match=f"{why}.*the API port.*use {host}:8421"):
            await JoinClient([Address(host, 8420)], a_token(voter)).cluster_name()


@pytest.mark.parametrize("scheme", ["", "https://"])
def test_client_at_the_peer_port_is_pointed_to_the_api_port(voter: Agent, scheme: str) -> None:
    message = f"the default peer port.*use {scheme}{voter.host.address}:8420"

    with pytest.raises(NoAgentError, match=message):
        ApiClient(f"{scheme}{at(voter)}").call(GET_CA)
