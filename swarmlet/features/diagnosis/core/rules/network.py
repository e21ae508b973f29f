"""Diagnosis rules for failing network calls. If the callee has its own problem, `findings` makes that the cause."""

from difflib import get_close_matches

from msgspec.structs import replace

from swarmlet.features.diagnosis.core import calls
from swarmlet.features.diagnosis.core.cases import DiagnosticClue, TaskSymptom, TaskUnderDiagnosis
from swarmlet.features.diagnosis.core.facts import ServiceFacts
from swarmlet.features.diagnosis.core.hypotheses import EvidenceStrength, Hypothesis, RootCause
from swarmlet.features.diagnosis.core.output import quote
from swarmlet.features.diagnosis.core.rules.resources import describe_cpu_throttling
from swarmlet.features.diagnosis.core.rules.rule import TaskDiagnosisRule, score_measurement
from swarmlet.model.evidence import DnsLookup, RefusalReason, RefusedConnection
from swarmlet.model.ids import is_ip_address

OWN_NODE_NAMES = ("host.containers.internal", "host.docker.internal")
LOOPBACK = frozenset({"localhost", "127.0.0.1"})
_REFUSED_BECAUSE = {
    RefusalReason.NO_TASKS: "it had no ready task",
    RefusalReason.UNREACHABLE: "no task accepted the connection",
    RefusalReason.NOT_ALLOWED: "networks or allow_from forbid it",
    RefusalReason.OVER_LIMIT: "it was at its connection limit",
    RefusalReason.NO_SERVICE: "no service has that address",
}


class ForbiddenCallRule(TaskDiagnosisRule):
    """Diagnosis rule for a call that network policy blocks."""

    cause, command = RootCause.NETWORK_POLICY, "swarmlet network ls"
    advice = "attach both to a common network, or allow the connection with `x-swarmlet.allow_from` or `allow_to_nodes`"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a hypothesis if networks, `allow_from` or the egress policy block one of the task's calls."""
        clue = calls.find_connection_error_clue(case, *calls.CALL_ERRORS)
        score = score_measurement(clue) + 2  # outrank the other network rules, whose symptoms this explains
        if (refused := calls.find_refused_connection(case, RefusalReason.NOT_ALLOWED)) is not None:
            summary = f"is not allowed to connect to {refused.to}"
            score = max(score, EvidenceStrength.LOGGED + 2)
            return self.build_hypothesis(case, score, summary, describe_refusal(refused), clue=clue)
        if (clue is None and not case.is_failing) or (clue and case.is_failing and not clue.is_dominant):
            return None
        text, port = (clue.text, calls.extract_port(clue.text)) if clue else ("", None)
        named = calls.find_mentioned_services(case, text)
        for callee in named or calls.find_mentioned_services(case, " ".join(seen.name for seen in case.run.lookups)):
            if reason := _why_forbidden(case.service, callee, port):
                summary = f"is not allowed to connect to {callee.id}"
                return self.build_hypothesis(case, score, summary, reason, clue=clue)
        if clue and not named and (reason := _why_confined(case, clue)):
            summary = "is not allowed to connect outside its networks"
            return self.build_hypothesis(case, clue.weight + 2, summary, reason, clue=clue)
        return None


class UnresolvedNameRule(TaskDiagnosisRule):
    """Diagnosis rule for a host name that does not resolve."""

    cause = RootCause.UNKNOWN_HOSTNAME
    advice = "correct the name, or deploy that service; a service of another stack is named SERVICE.STACK"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if the node saw a lookup fail, and the task's last error is about that."""
        clue, failed = case.clues.get(self.cause), calls.find_failed_lookups(case)
        last_lines = case.run.lines[-3:] if case.symptom is TaskSymptom.CRASHES else ()
        text = clue.text if clue else " ".join(line.text for line in last_lines)
        words = set(calls.extract_hosts(text))
        mentioned = (found for found in failed if words.issuperset(calls.extract_hosts(found.name)))
        lookup = next(mentioned, failed[0] if clue and failed else None)
        if lookup is None or (clue and case.is_failing and not clue.is_dominant):
            return None
        siblings = [service.name for service in case.facts.services.values() if service.stack == case.service.stack]
        similar = (f"its stack has a service {name}" for name in get_close_matches(lookup.name, siblings, 1))
        # A service with `endpoint_mode: dnsrr` does not resolve while it has no tasks.
        if calls.find_mentioned_services(case, lookup.name):
            return None
        score = score_measurement(clue) if clue else EvidenceStrength.LOGGED
        summary = "uses a name that does not resolve"
        return self.build_hypothesis(case, score, summary, describe_lookup(lookup), *similar, clue=clue)


class DependencyAbsentRule(TaskDiagnosisRule):
    """Diagnosis rule for a dependency that the task cannot connect to."""

    cause = RootCause.DEPENDENCY_MISSING
    advice = "start its dependency, or correct the address and port; in a container, localhost is the container itself"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if the node refused the task's calls, or the port that it calls is closed."""
        clue = calls.find_connection_error_clue(case, self.cause)
        refused = calls.find_refused_connection(
            case, RefusalReason.NO_TASKS, RefusalReason.UNREACHABLE, RefusalReason.NO_SERVICE
        )
        port = refused.port if refused else calls.extract_port(clue.text) if clue else None
        if refused is not None and (clue is not None or not calls.serves_at(case, refused.to, refused.port)):
            target = refused.to
        elif clue is None or not clue.is_dominant or port is None or case.symptom is TaskSymptom.NOT_STARTED:
            return None
        elif not (named := [service.id for service in calls.find_mentioned_services(case, clue.text)]):
            return self._examine_loopback(case, clue, port)
        elif any(calls.serves_at(case, id_, port) for id_ in named):
            return None
        else:
            target = named[0]
        listening = ", ".join(calls.find_listeners(case, target))
        evidence = (describe_refusal(refused), f"{target} listens on {listening}" if listening else "")
        found = self.build_hypothesis(case, score_measurement(clue), f"can't connect to {target}", *evidence, clue=clue)
        command = f"swarmlet ps {target}" if target in case.facts.services else found.command
        return replace(found, callees=(target,), command=command)

    def _examine_loopback(self, case: TaskUnderDiagnosis, clue: DiagnosticClue, port: int) -> Hypothesis | None:
        peers = (other.id for other in case.facts.services.values() if calls.share_network(case.service, other))
        servers = [id_ for id_ in peers if any(at.endswith(f":{port}") for at in calls.find_listeners(case, id_))]
        is_local = not LOOPBACK.isdisjoint(calls.extract_hosts(clue.text))
        if not is_local or not servers or case.service.id in servers or port == case.task.template.probed_port:
            return None
        summary = f"connects to localhost, but it is {servers[0]} that listens on that port"
        return self.build_hypothesis(case, score_measurement(clue), summary, clue=clue)


class ConnectionLimitRule(TaskDiagnosisRule):
    """Diagnosis rule for calls that the proxy refuses at a service's connection limit."""

    cause = RootCause.DEPENDENCY_FULL
    advice = "raise the server's limit, or give its clients smaller pools or fewer replicas"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if the task's node refused its calls for that reason."""
        if (refused := calls.find_refused_connection(case, RefusalReason.OVER_LIMIT)) is None:
            return None
        summary = "is at capacity and rejects clients"
        found = self.build_hypothesis(case, EvidenceStrength.CONFIRMED, summary, describe_refusal(refused))
        return replace(found, callees=(refused.to,), origin=refused.to, is_latent=not case.is_failing)


class UpstreamTimeoutRule(TaskDiagnosisRule):
    """Diagnosis rule for calls to a service that its CPU limit slows down."""

    cause, command = RootCause.UPSTREAM_TIMEOUT, "swarmlet top"
    advice = "find out why the dependency is busy, or raise its `deploy.resources.limits.cpus`"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if the task reports timeouts, and its only callee is throttled."""
        clue = calls.find_connection_error_clue(case, self.cause)
        if clue is None or not clue.is_dominant or len(suspects := calls.find_suspected_callees(case, clue)) != 1:
            return None
        for task in case.facts.services[suspects[0]].tasks:
            if task.now and (fact := describe_cpu_throttling(task.now.gauges)):
                summary = f"times out waiting for {suspects[0]}"
                found = self.build_hypothesis(case, clue.weight + 2, summary, f"{suspects[0]}: {fact}", clue=clue)
                return replace(found, callees=suspects)
        return None


class HostFirewallRule(TaskDiagnosisRule):
    """Diagnosis rule for a node whose firewall drops its tasks' packets."""

    cause, command = RootCause.HOST_FIREWALL, "swarmlet doctor host"
    advice = "allow the tasks' traffic in that node's firewall, as the evidence describes"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if a task on such a node times out, or resolves a name outside the cluster."""
        clue = calls.find_connection_error_clue(case, RootCause.UPSTREAM_TIMEOUT)
        if clue is not None and calls.find_mentioned_services(case, clue.text):
            clue = None  # more likely a slow service
        outside = [describe_lookup(found) for found in case.run.lookups if found.answers and not found.service]
        if not (problems := case.host.firewall_problems) or not (clue or outside) or case.service.is_isolated:
            return None
        score = clue.weight + 3 if clue else EvidenceStrength.SYMPTOM - 1  # outrank the timeout, but no other error
        summary = f"is blocked by a firewall on {case.task.node}"
        return self.build_hypothesis(case, score, summary, *outside[:1], *problems, clue=clue)


def describe_lookup(lookup: DnsLookup) -> str:
    """Describe a task's DNS lookup."""
    return f"it looked up {quote(lookup.name)} and got {lookup.outcome}"


def describe_refusal(refused: RefusedConnection | None) -> str:
    """Describe a task's refused connections, or return an empty string."""
    if refused is None:
        return ""
    why = _REFUSED_BECAUSE[refused.reason]
    return f"its node refused {refused.count} of its connections to {refused.to}, port {refused.port}: {why}"


def _why_forbidden(caller: ServiceFacts, callee: ServiceFacts, port: int | None) -> str:
    if not calls.share_network(caller, callee):
        return (
            f"they share no network: it is in {', '.join(caller.networks)}, the other in {', '.join(callee.networks)}"
        )
    is_allowed = callee.allow_from is None or any(
        (allowed.addresses or allowed.service == caller.id or allowed.network in caller.networks)
        and (not allowed.ports or port is None or port in allowed.ports)
        for allowed in callee.allow_from
    )
    return "" if is_allowed else f"allow_from of {callee.id} does not allow this connection"


def _why_confined(case: TaskUnderDiagnosis, clue: DiagnosticClue) -> str:
    hosts, port = set(calls.extract_hosts(clue.text)) - LOOPBACK, calls.extract_port(clue.text)
    outside = (
        lookup for lookup in case.run.lookups if "." in lookup.name and not lookup.service and lookup.name in hosts
    )
    if case.service.is_isolated and (any(outside) or any(map(is_ip_address, hosts))):
        return "all of its networks are internal"
    nodes = {host.address for host in case.facts.hosts.values()}
    is_node = hosts & {*nodes, *OWN_NODE_NAMES} or any(hostname.endswith(".node") for hostname in hosts)
    allowed = case.service.node_ports
    is_closed = port not in (*allowed, *case.facts.published_ports) if port else not allowed
    if nodes and is_node and is_closed and clue.cause is not RootCause.UNKNOWN_HOSTNAME:
        return "it connects to a node, whose ports are closed to tasks unless they are published or in allow_to_nodes"
    return ""
