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

# These are added to a hypothesis's score, so that it outranks the rules that see only a consequence of its cause.
EXPLANATION_BONUS = 2
FIREWALL_BONUS = 3
"""Higher than `EXPLANATION_BONUS`, so that a firewall outranks a throttled callee as the cause of a timeout."""
LAST_LINES_CHECKED = 3
OWN_NODE_NAMES = ("host.containers.internal", "host.docker.internal")
LOOPBACK_HOSTS = frozenset({"localhost", "127.0.0.1"})
_REFUSED_BECAUSE = {
    RefusalReason.NO_TASKS: "it had no ready task",
    RefusalReason.UNREACHABLE: "no task accepted the connection",
    RefusalReason.NOT_ALLOWED: "networks or allow_from forbid it",
    RefusalReason.OVER_LIMIT: "it was at its connection limit",
    RefusalReason.NO_SERVICE: "no service has that address",
}


class ForbiddenCallRule(TaskDiagnosisRule):
    """Diagnosis rule for a call that network policy blocks."""

    cause = RootCause.NETWORK_POLICY
    command = "swarmlet network ls"
    advice = "attach both to a common network, or allow the connection with `x-swarmlet.allow_from` or `allow_to_nodes`"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a hypothesis if networks, `allow_from` or the egress policy block one of the task's calls."""
        # The clue is the task's own error message about a failed call, if it printed one.
        clue = calls.find_connection_error_clue(case, *calls.CALL_ERRORS)
        score = score_measurement(clue) + EXPLANATION_BONUS  # a blocked call also triggers the other network rules

        # A refusal by the node is direct evidence.
        if (refused := calls.find_refused_connection(case, RefusalReason.NOT_ALLOWED)) is not None:
            summary = f"is not allowed to connect to {refused.to}"
            score = max(score, EvidenceStrength.LOGGED + EXPLANATION_BONUS)
            return self.build_hypothesis(case, score, summary, describe_refusal(refused), clue=clue)

        # Without a refusal, the task itself must show a problem that a blocked call could explain.
        seems_healthy = clue is None and not case.is_failing
        fails_for_another_reason = clue is not None and case.is_failing and not clue.is_dominant  # not its main error
        if seems_healthy or fails_for_another_reason:
            return None

        # Otherwise, check the policy for the services that the task names in its error or has looked up.
        text = clue.text if clue else ""
        port = calls.extract_port(text)
        named_services = calls.find_mentioned_services(case, text)
        looked_up_names = " ".join(lookup.name for lookup in case.run.lookups)
        for callee in named_services or calls.find_mentioned_services(case, looked_up_names):
            if reason := _explain_forbidden_call(case.service, callee, port):
                summary = f"is not allowed to connect to {callee.id}"
                return self.build_hypothesis(case, score, summary, reason, clue=clue)

        # The error names no service, so the task may be calling the internet or a node.
        if clue and not named_services and (reason := _explain_blocked_egress(case, clue)):
            summary = "is not allowed to connect outside its networks"
            return self.build_hypothesis(case, clue.weight + EXPLANATION_BONUS, summary, reason, clue=clue)
        return None


class UnresolvedNameRule(TaskDiagnosisRule):
    """Diagnosis rule for a host name that does not resolve."""

    cause = RootCause.UNKNOWN_HOSTNAME
    advice = "correct the name, or deploy that service; a service of another stack is named SERVICE.STACK"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if the node saw a lookup fail, and the task's last error is about that."""
        # Find the failed DNS lookup that the task's error, or else its last lines before a crash, mention.
        clue = case.clues.get(self.cause)
        failed_lookups = calls.find_failed_lookups(case)
        last_lines = case.run.lines[-LAST_LINES_CHECKED:] if case.symptom is TaskSymptom.CRASHES else ()
        text = clue.text if clue else " ".join(line.text for line in last_lines if not case.is_usual(line.text))
        words = set(calls.extract_hosts(text))
        mentioned_lookups = (lookup for lookup in failed_lookups if words.issuperset(calls.extract_hosts(lookup.name)))
        # A DNS error that mentions none of the failed lookups is attributed to the first of them.
        fallback_lookup = failed_lookups[0] if clue and failed_lookups else None
        lookup = next(mentioned_lookups, fallback_lookup)
        fails_for_another_reason = clue is not None and case.is_failing and not clue.is_dominant
        if lookup is None or fails_for_another_reason:
            return None

        # The name may be a misspelling of a service in the same stack.
        stack_service_names = [
            service.name for service in case.facts.services.values() if service.stack == case.service.stack
        ]
        spelling_hints = (
            f"its stack has a service {name}" for name in get_close_matches(lookup.name, stack_service_names, n=1)
        )
        # If a service has that name, the name is not the problem. (With `endpoint_mode: dnsrr`, a correct name fails to
        # resolve while its service has no tasks.)
        if calls.find_mentioned_services(case, lookup.name):
            return None
        score = score_measurement(clue) if clue else EvidenceStrength.LOGGED
        summary = "uses a name that does not resolve"
        return self.build_hypothesis(case, score, summary, describe_lookup(lookup), *spelling_hints, clue=clue)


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
        port = None
        if refused:
            port = refused.port
        elif clue:
            port = calls.extract_port(clue.text)

        # Determine the service that the task cannot reach.
        if refused is not None and (clue is not None or not calls.is_serving_port(case, refused.to, refused.port)):
            # The node's proxy refused a connection, and the task logged an error too or the port is still not served.
            target = refused.to
        else:
            # Fall back on the service that the task's main error names, which needs a started task and a known port.
            if clue is None or not clue.is_dominant or port is None or case.symptom is TaskSymptom.NOT_STARTED:
                return None
            named_ids = [service.id for service in calls.find_mentioned_services(case, clue.text)]
            if not named_ids:
                return self._examine_loopback(case, clue, port)
            if any(calls.is_serving_port(case, id_, port) for id_ in named_ids):
                return None  # the dependency is there, so the error has another cause
            target = named_ids[0]

        addresses = calls.find_listeners(case, target)
        listening = ", ".join(addresses)
        evidence = (describe_refusal(refused), f"{target} listens on {listening}" if listening else "")
        hypothesis = self.build_hypothesis(
            case, score_measurement(clue), f"can't connect to {target}", *evidence, clue=clue
        )
        command = f"swarmlet ps {target}" if target in case.facts.services else hypothesis.command
        hypothesis = replace(hypothesis, callees=(target,), command=command)

        port_addresses = [address for address in addresses if address.endswith(f":{port}")]
        if port_addresses and all(address.startswith(calls.LOOPBACK_PREFIXES) for address in port_addresses):
            summary = f"listens only on {port_addresses[0]}, so {case.service.id} can't connect to it"
            cause = RootCause.BAD_CONFIGURATION
            return replace(hypothesis, cause=cause, summary=summary, origin=target, advice=calls.LOOPBACK_ADVICE)
        return hypothesis

    def _examine_loopback(self, case: TaskUnderDiagnosis, clue: DiagnosticClue, port: int) -> Hypothesis | None:
        """Return a hypothesis if the task connects to localhost on a port that a service in its networks serves."""
        server_ids = []
        for service in case.facts.services.values():
            if not calls.share_network(case.service, service):
                continue
            addresses = calls.find_listeners(case, service.id)
            if any(address.endswith(f":{port}") for address in addresses):
                server_ids.append(service.id)

        calls_localhost = not LOOPBACK_HOSTS.isdisjoint(calls.extract_hosts(clue.text))
        is_own_port = case.service.id in server_ids or port == case.task.template.probed_port
        if not calls_localhost or not server_ids or is_own_port:
            return None
        summary = f"connects to localhost, but it is {server_ids[0]} that listens on that port"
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
        hypothesis = self.build_hypothesis(case, EvidenceStrength.CONFIRMED, summary, describe_refusal(refused))
        # The summary is about the called service (`origin`). While this task still works, the limit is no failure by
        # itself (`is_latent`).
        return replace(hypothesis, callees=(refused.to,), origin=refused.to, is_latent=not case.is_failing)


class UpstreamTimeoutRule(TaskDiagnosisRule):
    """Diagnosis rule for calls to a service that its CPU limit slows down."""

    cause = RootCause.UPSTREAM_TIMEOUT
    command = "swarmlet top --all-stacks"
    advice = "find out why the dependency is busy, or raise its `deploy.resources.limits.cpus`"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if the task reports timeouts, and its only callee is throttled."""
        clue = calls.find_connection_error_clue(case, self.cause)
        if clue is None or not clue.is_dominant:
            return None
        suspects = calls.find_suspected_callees(case, clue)
        if len(suspects) != 1:
            return None

        for task in case.facts.services[suspects[0]].tasks:
            snapshot = task.now  # of the callee's current run
            if snapshot and (throttling := describe_cpu_throttling(snapshot.gauges)):
                summary = f"times out waiting for {suspects[0]}"
                hypothesis = self.build_hypothesis(
                    case, clue.weight + EXPLANATION_BONUS, summary, f"{suspects[0]}: {throttling}", clue=clue
                )
                return replace(hypothesis, callees=suspects)
        return None


class HostFirewallRule(TaskDiagnosisRule):
    """Diagnosis rule for a node whose firewall drops its tasks' packets."""

    cause = RootCause.HOST_FIREWALL
    command = "swarmlet doctor host"
    advice = "allow the tasks' traffic in that node's firewall, as the evidence describes"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if a task on such a node times out, or resolves a name outside the cluster."""
        clue = calls.find_connection_error_clue(case, RootCause.UPSTREAM_TIMEOUT)
        if clue is not None and calls.find_mentioned_services(case, clue.text):
            clue = None  # a timeout that names a service more likely means that the service is slow
        external_lookups = []
        for lookup in case.run.lookups:
            if lookup.answers and not lookup.service:
                external_lookups.append(describe_lookup(lookup))
        problems = case.host.firewall_problems
        # An isolated service may not connect outside its networks, whatever the host's firewall does.
        may_call_outside = bool(clue or external_lookups) and not case.service.is_isolated
        if not problems or not may_call_outside:
            return None
        # Without a logged timeout the firewall is only a guess, which must rank below every other symptom.
        score = clue.weight + FIREWALL_BONUS if clue else EvidenceStrength.SYMPTOM - 1
        summary = f"is blocked by a firewall on {case.task.node}"
        return self.build_hypothesis(case, score, summary, *external_lookups[:1], *problems, clue=clue)


def describe_lookup(lookup: DnsLookup) -> str:
    """Describe a task's DNS lookup."""
    return f"it looked up {quote(lookup.name)} and got {lookup.outcome}"


def describe_refusal(refused: RefusedConnection | None) -> str:
    """Describe a task's refused connections, or return an empty string."""
    if refused is None:
        return ""
    why = _REFUSED_BECAUSE[refused.reason]
    return f"its node refused {refused.count} of its connections to {refused.to}, port {refused.port}: {why}"


def _explain_forbidden_call(caller: ServiceFacts, callee: ServiceFacts, port: int | None) -> str:
    """Return why networks or `allow_from` forbid a call between two services, or "" if the call may be allowed."""
    if not calls.share_network(caller, callee):
        return (
            f"they share no network: it is in {', '.join(caller.networks)}, the other in {', '.join(callee.networks)}"
        )
    if callee.allow_from is None:
        return ""
    for allowed in callee.allow_from:
        # The caller's address is not known here, so an entry with address ranges is assumed to match.
        may_match_caller = allowed.addresses or allowed.service == caller.id or allowed.network in caller.networks
        may_match_port = not allowed.ports or port is None or port in allowed.ports
        if may_match_caller and may_match_port:
            return ""
    return f"allow_from of {callee.id} does not allow this connection"


def _explain_blocked_egress(case: TaskUnderDiagnosis, clue: DiagnosticClue) -> str:
    """Return why the task may not reach the external host or node that its error names, or "" if it may."""
    hosts = set(calls.extract_hosts(clue.text)) - LOOPBACK_HOSTS
    port = calls.extract_port(clue.text)
    external_names = {lookup.name for lookup in case.run.lookups if "." in lookup.name and not lookup.service}
    if case.service.is_isolated and (hosts & external_names or any(map(is_ip_address, hosts))):
        return "all of its networks are internal"

    # Tasks may connect to a node only on published ports and on the ports in their `allow_to_nodes`.
    node_addresses = {host.address for host in case.facts.hosts.values()}
    calls_node = hosts & {*node_addresses, *OWN_NODE_NAMES} or any(hostname.endswith(".node") for hostname in hosts)
    allowed_ports = case.service.node_ports
    open_ports = (*allowed_ports, *case.facts.published_ports)
    # If the error names no port, the port counts as closed only if the service is allowed no node port at all.
    is_port_closed = (port not in open_ports) if port else (not allowed_ports)
    if node_addresses and calls_node and is_port_closed and clue.cause is not RootCause.UNKNOWN_HOSTNAME:
        return "it connects to a node, whose ports are closed to tasks unless they are published or in allow_to_nodes"
    return ""
