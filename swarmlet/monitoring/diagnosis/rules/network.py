"""Rules about calls that fail. Where the callee has trouble of its own, `findings` makes that the cause."""

from difflib import get_close_matches

from msgspec.structs import replace

from swarmlet.model.evidence import RefusalReason, RefusedCall
from swarmlet.model.ids import is_ip_address
from swarmlet.monitoring.diagnosis import calls
from swarmlet.monitoring.diagnosis.cases import Clue, Symptom, TaskCase
from swarmlet.monitoring.diagnosis.facts import ServiceFacts
from swarmlet.monitoring.diagnosis.hypotheses import Grounds, Hypothesis, RootCause
from swarmlet.monitoring.diagnosis.rules.rule import TaskRule, score_of

OWN_NODE = ("host.containers.internal", "host.docker.internal")
LOOPBACK = frozenset({"localhost", "127.0.0.1"})
TRY_AGAIN = frozenset({"temporary", "eai_again", "misbehaving"})
"""Resolvers say so where no name server answered."""
_REFUSED_BECAUSE = {
    RefusalReason.NO_TASKS: "it had no ready task",
    RefusalReason.UNREACHABLE: "no task accepted",
    RefusalReason.NOT_ALLOWED: "networks or allow_from forbid it",
    RefusalReason.OVER_LIMIT: "it was at its limit of connections",
    RefusalReason.NO_SERVICE: "no service has that address",
}


class ForbiddenCallRule(TaskRule):
    cause, command = RootCause.NETWORK_RULE, "swarmlet network ls"
    advice = "give both a network in common, or allow the call with `x-swarmlet.allow_from` or `allow_to_nodes`"

    def examine(self, case: TaskCase) -> Hypothesis | None:
        clue = calls.failed_call(case, RootCause.WRONG_NAME, RootCause.DEPENDENCY_ABSENT, RootCause.UPSTREAM_TIMEOUT)
        score = score_of(clue, is_confirmed=True) + 2  # it explains what the other rules of calls see
        if (refused := calls.refusal(case, RefusalReason.NOT_ALLOWED)) is not None:
            summary = f"may not call {refused.to}"
            found = self.offer(case, max(score, Grounds.SAID + 2), summary, _told(refused), clue=clue)
            return replace(found, command=_trace(case, refused.to, refused.port) or found.command)
        if clue is None and not case.fails:
            return None
        text, port = (clue.text, calls.port_in(clue.text)) if clue else ("", None)
        asked = " ".join(each.name for each in case.run.lookups)
        for callee in calls.named_in(case, text) or calls.named_in(case, asked):
            if why := _why_forbidden(case.service, callee, port):
                found = self.offer(case, score, f"may not call {callee.id}", why, clue=clue)
                return replace(found, command=_trace(case, callee.id, port))
        if clue and not calls.named_in(case, text) and (why := _why_confined(case, clue)):
            return self.offer(case, clue.weight + 2, "may not call outside its networks", why, clue=clue)
        return None


class WrongNameRule(TaskRule):
    cause = RootCause.WRONG_NAME
    advice = "correct the name, or deploy that service; one of another stack is called SERVICE.STACK"

    def examine(self, case: TaskCase) -> Hypothesis | None:
        clue, failed = case.clues.get(self.cause), calls.unresolved(case)
        if not case.fails and clue is None:
            return None
        said = calls.hosts_in(clue.text if clue else " ".join(line.text for line in case.run.lines[-3:]))
        lookup = next((each for each in failed if each.name in said), None)
        score = score_of(clue, is_confirmed=lookup is not None) if clue or not lookup else Grounds.SAID + 1
        if (lookup := lookup or next(iter(failed), None)) is None and clue is None:
            return None
        evidence = []
        if lookup is not None:
            siblings = [each.name for each in case.facts.services.values() if each.stack == case.service.stack]
            evidence.append(f"it asked for the name {lookup.name} and got {lookup.outcome}")
            evidence += [f"its stack has a service {name}" for name in get_close_matches(lookup.name, siblings, 1)]
        found = self.offer(case, score, "calls a name that does not resolve", *evidence, clue=clue)
        # The name of a service with `endpoint_mode: dnsrr` has no address while the service has no task.
        named = calls.named_in(case, lookup.name if lookup else " ".join(said))
        if named and (lookup or not TRY_AGAIN.isdisjoint(said)):
            summary, advice = f"got no address for {named[0].id}, though the name is right", "trace the call"
            found = replace(found, cause=RootCause.UNKNOWN, score=Grounds.CIRCUMSTANTIAL, summary=summary)
            found = replace(found, advice=advice, command=_trace(case, named[0].id, None))
        return replace(found, callees=tuple(each.id for each in named), is_latent=not case.fails and lookup is None)


class DependencyAbsentRule(TaskRule):
    cause = RootCause.DEPENDENCY_ABSENT
    advice = "start what it calls, or correct the address and port; in a container, localhost is the container itself"

    def examine(self, case: TaskCase) -> Hypothesis | None:
        clue = calls.failed_call(case, self.cause)
        refused = calls.refusal(case, RefusalReason.NO_TASKS, RefusalReason.UNREACHABLE, RefusalReason.NO_SERVICE)
        if refused is not None:
            meant: tuple[str, ...] = (refused.to,)
            whom, port = refused.to, refused.port or None
            matters = clue is not None or not _serves_at(case, whom, refused.port)
        elif clue is not None and case.symptom is not Symptom.NOT_STARTED:
            named, port = calls.named_in(case, clue.text), calls.port_in(clue.text)
            meant = calls.meant_by(case, clue) if named or LOOPBACK.isdisjoint(calls.hosts_in(clue.text)) else ()
            whom = named[0].id if named else "something that it needs"
            matters = clue.is_dominant and bool(meant)
        else:
            return None
        listening = ", ".join(_listening(case, whom))
        evidence = (_told(refused), f"{whom} listens at {listening}" if listening else "")
        score = score_of(clue, is_confirmed=refused is not None)
        found = self.offer(case, score, f"can't connect to {whom}", *evidence, clue=clue)
        command = _trace(case, whom, port) or found.command
        return replace(found, callees=meant, command=command, is_latent=not (case.fails or matters))


class DependencyFullRule(TaskRule):
    """Servers and their clients print the same words."""

    cause = RootCause.DEPENDENCY_FULL
    advice = "raise the server's limit, or give its clients smaller pools or fewer replicas"

    def examine(self, case: TaskCase) -> Hypothesis | None:
        clue, refused = case.clues.get(self.cause), calls.refusal(case, RefusalReason.OVER_LIMIT)
        if refused is not None:
            meant: tuple[str, ...] = (refused.to,)
            score = int(Grounds.CONFIRMED)
        elif clue is not None:
            meant, score = calls.meant_by(case, clue), clue.weight + 2  # a 'can't connect' often follows
        else:
            return None
        full = meant[0] if len(meant) == 1 else ""
        summary = "is full and turns clients away" if full else "meets a server's limit of clients or data"
        found = self.offer(case, score, summary, _told(refused), clue=clue)
        return replace(found, callees=meant, lies_in=full, is_latent=not (case.fails or (clue and clue.is_dominant)))


class UpstreamTimeoutRule(TaskRule):
    cause = RootCause.UPSTREAM_TIMEOUT
    advice = "find out why the callee is slow ('swarmlet top' shows its load), or allow it more time"

    def examine(self, case: TaskCase) -> Hypothesis | None:
        if (clue := calls.failed_call(case, self.cause)) is None or case.symptom is Symptom.NOT_STARTED:
            return None
        meant = calls.meant_by(case, clue)
        whom = meant[0] if len(meant) == 1 else "something that it calls"
        found = self.offer(case, clue.weight + 2, f"gets no answer in time from {whom}", clue=clue)
        command = f"swarmlet logs {whom}" if len(meant) == 1 else found.command
        return replace(found, callees=meant, command=command, is_latent=not (case.fails or clue.is_dominant))


def _told(refused: RefusedCall | None) -> str:
    if refused is None:
        return ""
    why = _REFUSED_BECAUSE[refused.reason]
    return f"its node refused {refused.count} of its connections to {refused.to}, port {refused.port}: {why}"


def _trace(case: TaskCase, callee: str, port: int | None) -> str:
    """People paste commands: nothing that a container or its node said is part of one, except a number."""
    known = case.facts.services.get(callee)
    return (
        f"swarmlet network trace {case.task.id} {known.name}.{known.stack}{f':{port}' if port else ''}" if known else ""
    )


def _listening(case: TaskCase, service: str) -> list[str]:
    tasks = case.facts.services[service].tasks if service in case.facts.services else ()
    return sorted({port for task in tasks if task.now for port in task.now.listening_ports})


def _serves_at(case: TaskCase, service: str, port: int) -> bool:
    """As far as is known."""
    if (known := case.facts.services.get(service)) is None:
        return True
    listening = _listening(case, service)
    is_open = not listening or any(each.endswith(f":{port}") for each in listening)
    return is_open and any(task.is_ready for task in known.tasks)


def _why_forbidden(caller: ServiceFacts, callee: ServiceFacts, port: int | None) -> str:
    if not calls.share_network(caller, callee):
        return (
            f"they share no network: it is in {', '.join(caller.networks)}, the other in {', '.join(callee.networks)}"
        )
    is_allowed = callee.allow_from is None or any(
        (each.addresses or each.service == caller.id or each.network in caller.networks)
        and (not each.ports or port is None or port in each.ports)
        for each in callee.allow_from
    )
    return "" if is_allowed else f"allow_from of {callee.id} does not name it for this call"


def _why_confined(case: TaskCase, clue: Clue) -> str:
    words, port = set(calls.hosts_in(clue.text)) - LOOPBACK, calls.port_in(clue.text)
    outside = (each for each in case.run.lookups if "." in each.name and not each.service and each.name in words)
    if case.service.is_isolated and (any(outside) or any(map(is_ip_address, words))):
        return "all of its networks are internal"
    nodes = {host.address for host in case.facts.hosts.values()}
    is_node = words & {*nodes, *OWN_NODE} or any(word.endswith(".node") for word in words)
    allowed = case.service.node_ports
    is_closed = port not in (*allowed, *case.facts.published_ports) if port else not allowed
    if nodes and is_node and is_closed and clue.cause is not RootCause.WRONG_NAME:
        return "it calls a node, whose ports are closed to tasks unless they are published or in allow_to_nodes"
    return ""
