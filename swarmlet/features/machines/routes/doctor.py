"""Routes that test the cluster and new hosts. They work without a leader, since that is when they are needed most."""

import asyncio

from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.cluster.link_results import NodeProbeResult
from swarmlet.cluster.link_survey import ClusterProber
from swarmlet.cluster.pki.authority import ALARM_AFTER_S, CERTIFICATE_LIFETIME_S
from swarmlet.features.ingress.certificates.core.problems import list_certificate_problems
from swarmlet.features.machines import endpoints
from swarmlet.features.machines.doctor.cluster.checks import check_cluster
from swarmlet.features.machines.doctor.cluster.facts import ExaminedCluster, ExaminedNode
from swarmlet.features.machines.doctor.cluster.probes import send_token
from swarmlet.features.machines.doctor.results import CheckResult
from swarmlet.features.machines.schema.doctor import CheckResultView, ProbeReply, ProbeRequest
from swarmlet.features.nodes.schema.cluster import VoterView
from swarmlet.features.nodes.views import voters_view
from swarmlet.features.server_loss.views import build_loss_views
from swarmlet.model.alerts import RECEIVERS
from swarmlet.model.authority import NODE_CERTIFICATES
from swarmlet.model.ids import Address, NodeId
from swarmlet.model.observed import Liveness

routes = Routes()


@routes.handle(endpoints.EXAMINE_CLUSTER, by_voter=True)
async def examine_cluster(call: Call) -> list[CheckResultView]:
    """Check quorum, nodes, lag, versions, clocks, certificates, links, and whether stacks survive a server's loss."""
    facts = await _collect_cluster_facts(call.agent)
    results = check_cluster(facts)
    for view in await call.run_in_thread(lambda snapshot: build_loss_views(snapshot.reconcile_input)):
        results.append(CheckResult("server loss", "ok" if view.survives else "warning", view.summary, view.next_step))
    return [CheckResultView.from_sources(result, scope="cluster") for result in results]


@routes.handle(endpoints.SEND_PROBES, by_voter=True)
async def send_probes(call: Call[ProbeRequest]) -> ProbeReply:
    """Send tokens from a voter to the ports of hosts, to test before they join whether the cluster reaches them."""
    probes = call.body.probes
    attempts = []
    for probe in probes:
        address = Address(str(probe.ip), probe.port)
        attempts.append(send_token(probe.protocol, address, probe.token))
    results = await asyncio.gather(*attempts)
    connected = [probe.token for probe, has_connected in zip(probes, results, strict=True) if has_connected]
    return ProbeReply(connected=connected)


async def _collect_cluster_facts(agent: AgentContext) -> ExaminedCluster:
    """Gather the input of the cluster checks, which includes probing the clocks and links of all live nodes."""
    snapshot = agent.take_snapshot()
    raft = agent.consensus.raft
    member_ids = {agent.node_id, *snapshot.state.nodes, *snapshot.voters}
    members = sorted(member_ids, key=snapshot.node_name)
    # A suspect node has not been declared dead, and may still answer.
    alive = [node for node in members if snapshot.observed.liveness(node) in (Liveness.ALIVE, Liveness.SUSPECT)]
    prober = agent.get(ClusterProber)
    log_positions, surveys = await asyncio.gather(agent.log_positions.fetch(), prober.probe_nodes(alive))

    voters = voters_view(snapshot, raft.membership, raft.term, log_positions)
    raft_members = {voter.id: voter for voter in voters.items}
    nodes = [_collect_node_facts(snapshot, node, raft_members.get(node), surveys.get(node)) for node in members]
    return ExaminedCluster(
        nodes=tuple(nodes),
        leader=snapshot.node_name(snapshot.leader) if snapshot.leader else None,
        # The remaining lifetime of a certificate that has reached the age at which it causes a warning.
        certificate_alarm_s=CERTIFICATE_LIFETIME_S - ALARM_AFTER_S,
        certificate_problems=tuple(list_certificate_problems(snapshot.state, snapshot.now)),
        has_heartbeat=any(stored.value.is_heartbeat for stored in snapshot.state.tables[RECEIVERS].objects.values()),
    )


def _collect_node_facts(
    snapshot: ClusterSnapshot, node: NodeId, raft_member: VoterView | None, survey: NodeProbeResult | None
) -> ExaminedNode:
    """Combine the facts about one node. `survey` holds its probe results, and is None if the node is down."""
    # Gossip, the store and Raft may each know nothing of the node, so every fact has a neutral default.
    observed = snapshot.observed.nodes.get(node)
    certificate = snapshot.state.tables[NODE_CERTIFICATES].objects.get(node)
    return ExaminedNode(
        id=node,
        name=snapshot.node_name(node),
        host=observed.address.host if observed else "",
        port=observed.address.port if observed else 0,
        is_outbound_only=observed is not None and observed.connectivity.is_outbound_only,
        is_alive=survey is not None,
        votes=raft_member is not None and raft_member.votes,
        version=observed.facts.version if observed and observed.facts else "",
        level=observed.level if observed else 0,
        health=raft_member.health if raft_member else "unknown",
        lag=raft_member.lag if raft_member else None,
        certificate_left_s=certificate.value.expires_at - snapshot.now if certificate else None,
        problems=observed.node_problems.messages if observed else (),
        survey=survey or NodeProbeResult(),
    )
