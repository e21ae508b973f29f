"""Pure cluster health checks: quorum, nodes, replication lag, versions, clocks, certificates and connectivity."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from swarmlet.features.machines.doctor.cluster.facts import ExaminedCluster, ExaminedNode
from swarmlet.features.machines.doctor.results import CheckProblem, CheckResult, build_check_results
from swarmlet.model.ids import describe_peer_ports
from swarmlet.model.quantities import format_duration, format_name_list

DAY_S = 86_400
# Limits on clock skew. Above the first, merged logs are out of order. Above the second, tokens and schedules break.
CLOCK_WARNING_S = 1.0
CLOCK_FAILURE_S = 60.0
NAMES_MAX = 5
"""The most node names in one message."""
PROBLEMS_MAX = 5
"""The most problems that are reported per node."""
NO_HEARTBEAT = CheckProblem(
    "note",
    "nobody is told if all servers fail",
    "let an outside monitor expect a call every minute: `swarmlet alert receiver set NAME heartbeat URL`",
)


def check_cluster(cluster: ExaminedCluster) -> list[CheckResult]:
    """Run all cluster health checks on the collected facts."""
    nodes = cluster.nodes
    alive = [node for node in nodes if node.is_alive]
    voters = [node for node in nodes if node.votes]
    tested_link_count = sum(len(node.survey.links) for node in nodes)
    return [
        *build_check_results(
            "quorum",
            _check_quorum(voters, cluster.leader),
            f"{cluster.leader} is the leader, all {len(voters)} voters are reachable",
        ),
        *build_check_results("nodes", _check_nodes(nodes), f"{len(alive)} of {len(nodes)} alive"),
        *build_check_results("lag", _check_lag(alive), "every live node keeps up with the Raft log"),
        *build_check_results(
            "versions", _check_versions(alive), f"all run {_format_names({node.version for node in alive})}"
        ),
        *build_check_results("clocks", _check_clocks(alive), f"none is more than {CLOCK_WARNING_S:g} s off"),
        *build_check_results("certificates", _check_certificates(cluster), "none expires soon"),
        *build_check_results("heartbeat", [] if cluster.has_heartbeat else [NO_HEARTBEAT], "a receiver is set"),
        *build_check_results(
            "links", _check_links(alive), f"TCP and UDP work in all {tested_link_count} tested directions"
        ),
    ]


def _check_quorum(voters: Sequence[ExaminedNode], leader: str | None) -> Iterator[CheckProblem]:
    """Yield the most severe problem with the Raft quorum, if there is one."""
    unreachable_names = [voter.name for voter in voters if not voter.is_alive or voter.health == "silent"]
    reachable_count = len(voters) - len(unreachable_names)
    quorum_size = len(voters) // 2 + 1
    message = f"{reachable_count} of {len(voters)} voters are reachable, and {quorum_size} are needed"
    fix = f"bring {_format_names(unreachable_names)} back"
    if not voters:
        yield CheckProblem(
            "failure", "this node belongs to no cluster yet", "`swarmlet status` shows what it is waiting for"
        )
    elif reachable_count < quorum_size:
        yield CheckProblem(
            "failure", message, f"{fix}; if they are permanently lost, see `swarmlet cluster recover --help`"
        )
    elif leader is None:
        yield CheckProblem(
            "failure", "the voters have no leader", "fix their connectivity, and run `swarmlet doctor` on each"
        )
    elif unreachable_names:
        yield CheckProblem(
            "warning", message, f"{fix}, or join another voter (`swarmlet cluster join-token create --role voter`)"
        )
    elif reachable_count == quorum_size:
        fix = "join hosts until there are three voters (`swarmlet cluster join-token create --role voter`)"
        yield CheckProblem("note", "a single voter failure would lose the quorum", fix)


def _check_nodes(nodes: Sequence[ExaminedNode]) -> Iterator[CheckProblem]:
    """Yield the nodes that are down, and the problems that live nodes report about themselves."""
    for node in nodes:
        fix = f"run `swarmlet doctor` on {node.name}"
        if node.is_alive:
            yield from (
                CheckProblem("warning", f"{node.name}: {problem}", fix) for problem in node.problems[:PROBLEMS_MAX]
            )
        else:
            yield CheckProblem(
                "warning", f"{node.name} is down", f"{fix}; if it is lost, `swarmlet machine rm --force {node.name}`"
            )


def _check_lag(alive: Sequence[ExaminedNode]) -> Iterator[CheckProblem]:
    """Yield the live nodes that are behind in the Raft log or do not respond to the leader."""
    if all(member.lag is None for member in alive):
        yield CheckProblem(
            "skipped", "replication lag is unknown without a leader", "fix the quorum and the links first"
        )
    for node in alive:
        fix = f"run `swarmlet doctor` on {node.name} to check its disk and its links"
        if node.health == "behind":
            yield CheckProblem("warning", f"{node.name} is {node.lag} entries behind the leader", fix)
        elif node.health == "silent":
            yield CheckProblem("warning", f"{node.name} is alive, but does not respond to the leader", fix)


def _check_versions(alive: Sequence[ExaminedNode]) -> Iterator[CheckProblem]:
    """Yield a warning if the live nodes run different releases."""
    names_by_release = defaultdict(list)
    for node in alive:
        if node.version:
            names_by_release[node.level, node.version].append(node.name)
    if len(names_by_release) > 1:
        groups = []
        for level, version in sorted(names_by_release):
            groups.append(f"{version} (level {level}) on {_format_names(names_by_release[level, version])}")
        yield CheckProblem("warning", f"releases differ: {'; '.join(groups)}", "upgrade the older nodes, one at a time")


def _check_clocks(alive: Sequence[ExaminedNode]) -> Iterator[CheckProblem]:
    """Compare clocks with the voters' median, because the local clock may be wrong and workers are untrusted."""
    # `ahead_s` is how far a node's clock is ahead of this node's clock.
    readings = [(node, node.survey.ahead_s) for node in alive if node.survey.ahead_s is not None]
    silent_names = [node.name for node in alive if node.survey.ahead_s is None]
    if silent_names:
        yield CheckProblem("skipped", f"{_format_names(silent_names)} did not report the time", "fix the links first")
    if not readings:
        return

    # The reference is the voter with the median clock. Workers are used only if no voter has reported its time.
    voter_readings = [(node, ahead_s) for node, ahead_s in readings if node.votes]
    trusted_readings = sorted(voter_readings or readings, key=lambda reading: reading[1])
    reference, reference_ahead_s = trusted_readings[len(trusted_readings) // 2]

    for node, ahead_s in readings:
        offset_s = abs(ahead_s - reference_ahead_s)
        # Subtract the measurement errors, so that network latency cannot cause a false alarm.
        certain_offset_s = offset_s - node.survey.uncertainty_s - reference.survey.uncertainty_s
        if certain_offset_s > CLOCK_WARNING_S:
            side = "ahead of" if ahead_s > reference_ahead_s else "behind"
            yield CheckProblem(
                "failure" if certain_offset_s > CLOCK_FAILURE_S else "warning",
                f"the clock of {node.name} is {offset_s:.0f} s {side} that of {reference.name}",
                "enable NTP on both: timedatectl set-ntp true, or apt-get install chrony",
            )


def _check_certificates(cluster: ExaminedCluster) -> Iterator[CheckProblem]:
    """Yield the node certificates that have expired or are overdue for renewal, and ingress certificate problems."""
    for node in cluster.nodes:
        remaining_s = node.certificate_left_s
        subject = f"the certificate of {node.name}"
        if remaining_s is not None and remaining_s <= 0:
            fix = f"if the clocks are right, join {node.name} again (`swarmlet cluster join-token create`)"
            yield CheckProblem("failure", f"{subject} has expired", fix)
        elif remaining_s is not None and remaining_s < cluster.certificate_alarm_s:
            fix = f"start the agent of {node.name}; if it is running, `swarmlet status` there shows the cause"
            yield CheckProblem(
                "warning", f"{subject} was not renewed, and expires in {format_duration(remaining_s)}", fix
            )
    for problem in cluster.certificate_problems:
        yield CheckProblem(
            "warning",
            problem,
            "retry with `swarmlet network cert renew`, or use your own with `swarmlet network cert import`",
        )


def _check_links(alive: Sequence[ExaminedNode]) -> Iterator[CheckProblem]:
    """Yield one problem per unreachable port, listing all nodes that cannot reach it."""
    nodes = {member.id: member for member in alive}
    outbound_only = [node.name for node in alive if node.is_outbound_only]
    if outbound_only:
        message = f"{_format_names(outbound_only)} can be reached only over connections from there, and so never votes"
        yield CheckProblem("note", message, f"if that is not intended, allow {describe_peer_ports()} to it")

    # Collect whether each link works, by (source, target, protocol, port offset). Offset 0 is the agent's port, and
    # offset 1 the data plane's. A UDP test is reported by its receiver, so its direction is reversed.
    link_results = {}
    for node in alive:
        if node.survey.problem:
            message = f"{node.name} has not tested its links: {node.survey.problem}"
            yield CheckProblem("skipped", message, f"run `swarmlet status` on {node.name}")
        for other_id in node.survey.links.keys() & nodes.keys():
            link_test = node.survey.links[other_id]
            link_results[node.id, other_id, "TCP", 0] = link_test.reaches_agent
            link_results[node.id, other_id, "TCP", 1] = link_test.reaches_data_plane
            link_results[other_id, node.id, "UDP", 0] = link_test.hears

    # Group the failed links by target port, so that each closed port is reported once.
    sources_by_closed_port = defaultdict(list)
    for (source, target, protocol, offset), has_passed in link_results.items():
        if not has_passed:
            target_node = nodes[target]
            # The failure is one-way if the same test passed in the opposite direction.
            is_one_way = link_results.get((target, source, protocol, offset), False)
            closed_port = (target_node.name, target_node.host, protocol, target_node.port, offset, is_one_way)
            sources_by_closed_port[closed_port].append(nodes[source].name)

    for (name, host, protocol, agent_port, offset, is_one_way), sources in sorted(sources_by_closed_port.items()):
        port = agent_port + offset
        message = f"{_format_names(sources)} can't reach {name} at {protocol} port {port}"
        if is_one_way:
            message += ", though the other direction works"
        fix = f"allow {protocol} port {port} of {name} ({host}) in the host and network firewalls"
        yield CheckProblem("failure", message, fix)


def _format_names(names: Iterable[str]) -> str:
    return format_name_list(sorted(names), NAMES_MAX)
