"""Plan a stack on a simulated new cluster of three nodes, with the admission and the dry run of `swarmlet plan`."""

import re
import shlex
from dataclasses import replace

from msgspec import Struct

from swarmlet.cluster.pki.vault import Vault
from swarmlet.compose import CachingLookup, ComposeError, ComposeInputs, ParsedStack, check_stack, parse_stack
from swarmlet.features.deployments.plan.bundles import BundleWrites
from swarmlet.features.secrets.changes import SecretWrites
from swarmlet.model.bundles import Bundle, BundleRequest, PathKind
from swarmlet.model.identity import NodeIdentity, NodeRole, PublicKeys
from swarmlet.model.ids import NodeId, StackName, service_id
from swarmlet.model.observed import Address, Liveness, NodeFacts, ObservedNode, ObservedState
from swarmlet.model.policy import PolicyException
from swarmlet.model.releases.features import FeatureLevel
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, put
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal
from swarmlet.workloads.admission.policies.commands import allow_host_path, grant_policy_exception
from swarmlet.workloads.controllers.stacks.commands import build_deploy
from swarmlet.workloads.controllers.stacks.dry_run import DryRun, simulate_deploy

NODES = ("node1", "node2", "node3")
NOW = 1_000_000.0
ALLOW_ROUNDS_MAX = 3
_MISSING_PATH = re.compile(r"(\S+) is missing, create it before you deploy")
_ALLOW_COMMAND = re.compile(r"swarmlet policy allow(-path)? .*")


class PlanVerdict(Struct, frozen=True):
    """Why a stack fails `plan`; empty sets mean that it passes."""

    by_default: frozenset[str]
    with_exceptions: frozenset[str]
    """After the `policy` commands that the refusals print."""
    has_invented_files: bool = False


def plan(stack: str, given: ComposeInputs) -> PlanVerdict:
    """Plan valid Compose files. Mounted files and secrets that the user would supply count as empty files."""
    found = (_MISSING_PATH.match(warning.message) for warning in check_stack(stack, given).warnings)
    missing = {match[1] for match in found if match}
    try:
        parsed = parse_stack(stack, _with_empty_files(given, missing))
    except ComposeError as error:
        cause = frozenset({error.message[:60]})
        return PlanVerdict(cause, cause)
    state = _new_cluster()
    first, refusals = _plan(state, parsed)
    causes = first
    for _ in range(ALLOW_ROUNDS_MAX):
        commands = [match[0] for refusal in refusals if (match := _ALLOW_COMMAND.search(refusal.message))]
        if not commands:
            break
        for command in sorted(set(commands)):
            state = _run_policy_command(state, *shlex.split(command)[3:])
        causes, refusals = _plan(state, parsed)
    return PlanVerdict(first, causes, bool(missing))


def _run_policy_command(state: ClusterState, target: str, *names: str) -> ClusterState:
    stack, _, service = target.partition(".")
    for name in names:
        if name.startswith("/"):
            state = _apply(state, allow_host_path(state, stack, name))
        else:
            exception = PolicyException(rule=name, service=service, owner="admin")
            state = _apply(state, grant_policy_exception(state, stack, exception))
    return state


def _with_empty_files(given: ComposeInputs, missing: set[str]) -> ComposeInputs:
    return replace(
        given,
        contents=CachingLookup(lambda name: given.contents.get(name, "")),
        paths=CachingLookup(lambda path: PathKind.FILE if path in missing else given.paths.get(path)),
        bundles=CachingLookup(
            lambda key: (
                Bundle(fingerprint="0" * 64) if BundleRequest.from_key(key).path in missing else given.bundles.get(key)
            )
        ),
    )


def _plan(state: ClusterState, parsed: ParsedStack) -> tuple[frozenset[str], tuple[AdmissionRefusal, ...]]:
    try:
        BundleWrites(state, Vault(), SecretWrites(state, Vault(), NOW), parsed, earlier={})
        transaction = build_deploy(state, parsed.spec, NOW)
    except AdmissionError as refused:
        return frozenset(refusal.rule for refusal in refused.refusals), refused.refusals
    services = [service_id(StackName(parsed.name), name) for name in parsed.services]
    result = simulate_deploy(state, _observed(), transaction, services, NOW, list(map(NodeId, NODES)))
    return frozenset(() if result.settled else ("would not converge",)), ()


def _new_cluster() -> ClusterState:
    keys = PublicKeys(signing="", wrapping="")
    identities = [NodeIdentity(node=NodeId(name), name=name, role=NodeRole.VOTER, keys=keys) for name in NODES]
    objects = (FeatureLevel(level=SUPPORTED_LEVEL), *identities)
    return _apply(ClusterState(), Transaction((), tuple(put(value.key, value) for value in objects)))


def _apply(state: ClusterState, transaction: Transaction) -> ClusterState:
    result = DryRun(before=state, after=state.copy())
    result.apply(transaction)
    return result.after


def _observed() -> ObservedState:
    def node(name: str) -> ObservedNode:
        facts = NodeFacts(name=name, version="0", runtime="podman", architecture="x86_64", cpus=4, memory_bytes=8 << 30)
        return ObservedNode(
            NodeId(name), name, Address("192.0.2.1", 8421), Liveness.ALIVE, facts, level=SUPPORTED_LEVEL
        )

    return ObservedState({NodeId(name): node(name) for name in NODES})
