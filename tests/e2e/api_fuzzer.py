"""Fuzz a real agent's API with Schemathesis, sending each generated request with every role and with none.

No response may be a 5xx, a success that the role does not allow, or differ from the OpenAPI document. `ALLOWED` is
written by hand from docs/guides/access-control.md, independently of the permissions that routes declare.

The examples are the same in every run. SWARMLET_FUZZ_EXAMPLES=100 tries that many random ones per operation.
"""

import os
import re
from typing import Any, NamedTuple

import requests
import schemathesis
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis.errors import Unsatisfiable
from hypothesis.internal.conjecture import providers
from schemathesis.core.control import SkipTest

from lab.cluster import Cluster, cluster, eventually
from tests.e2e.api_valid_requests import Valid, ValidRequests, provider_in_a_thread

EXAMPLES = int(os.environ.get("SWARMLET_FUZZ_EXAMPLES", "0"))
ROLES = ("nobody", "viewer", "deployer", "operator", "admin")
RANKS = (*ROLES, "forge")
"""No role can sign a webhook."""
ALLOWED = (
    # Route pattern, minimum role, and whether a stack-scoped role suffices: for `any` stack, the object's `own`, or
    # `no`.
    (r"GET (/healthz|login|access/roots)", "nobody", "any"),
    (r"POST stacks/{stack}/git/webhook", "forge", "no"),
    (r"(PUT stacks/{stack}/git|POST stacks/{stack}/git/approvals)", "admin", "own"),
    (r"GET stacks/{stack}/git", "deployer", "own"),
    (r"GET (follows|deployments|updates|server-losses)", "viewer", "any"),
    (r"GET (status|whoami|openapi.json|events|stacks|services|tasks|jobs|networks|ingress)", "viewer", "any"),
    (r"GET (certificate-authority|secrets|configs|encryption-keys|policies)", "viewer", "any"),
    (r"POST dashboard/links", "viewer", "any"),
    (r"GET (volumes|volume-backups|stack-backups)", "viewer", "any"),
    (r"GET (volume|stack)-backups/.*", "viewer", "own"),
    (r"POST volume.*/(upload|export|download)", "admin", "own"),
    (r"(POST|DELETE) (volume|stack)-backups/.*", "deployer", "own"),
    (r"GET backup-repositories", "viewer", "no"),
    (r"POST (volumes|templates/search)", "deployer", "any"),
    (r"POST volume-imports", "admin", "any"),
    (r"POST volumes/.*/(move|promote)", "operator", "own"),
    (r"GET (volumes|volume-operations)/{\w+}", "viewer", "own"),
    (r"\w+ (volumes/{volume}(/restore|/snapshots.*)?|volume-operations/.*)", "deployer", "own"),
    (r"GET images(/details)?", "viewer", "any"),
    (r"\w+ images/tags", "deployer", "any"),
    (r"POST images/(pull|prune)", "operator", "no"),
    (r"GET image-scans(/report)?", "viewer", "any"),
    (r"(POST image-scans|GET image-scans/sbom)", "deployer", "any"),
    (r"GET vulnerability-database", "viewer", "no"),
    (r"GET (crashes|clones)", "viewer", "any"),
    (r"GET metrics/history", "viewer", "any"),
    (r"GET metrics/(targets|hosts)", "viewer", "no"),
    (r"GET (alerts|activity)", "viewer", "any"),
    (r"GET (receivers|silences)", "viewer", "no"),
    (r"\w+ (silences.*|receivers/.*/test)", "operator", "no"),
    (r"GET diagnose(/bundle)?", "viewer", "any"),
    (r"GET policy-findings", "deployer", "any"),
    (r"POST (tasks|services)/.*/(exec|attach|debug|download|upload|forward)", "admin", "own"),
    (r"GET (tasks/.*/output|services/.*/saved-files)", "admin", "own"),
    (r"(PUT|DELETE) services/.*/one-offs/.*", "admin", "own"),
    (r"POST stacks/.*/builds", "admin", "no"),
    (r"POST stacks/.*/clones", "admin", "own"),
    (r"GET stacks/.*/(export/.*|source|env/values|image-availability|deployments/.*/log)", "deployer", "own"),
    (r"GET (explain|stacks|services|tasks|jobs|runs)/.*", "viewer", "own"),
    (r"\w+ (stacks|services|tasks|jobs|runs)/.*", "deployer", "own"),
    (r"GET (secrets|configs)/.*/value", "admin", "own"),
    (r"GET (/metrics|nodes|nodes/{node}|voters|traffic|certificates|ca)", "viewer", "no"),
    (r"\w+ registry-logins.*", "operator", "no"),
    (r"GET node-pools.*", "viewer", "no"),
    (r"GET doctor", "operator", "no"),
    (r"\w+ (nodes/{node}(/drain)?|rebalance|audit|(certificates|objects|secrets|configs)/.*)", "operator", "no"),
    (r".*", "admin", "no"),
)
COMPOSE = """
services:
  web: {image: swarmlet-demo:latest, command: [counter]}
  idle: {image: swarmlet-demo:latest, deploy: {placement: {constraints: [node.labels.nowhere == true]}}}
  once: {image: swarmlet-demo:latest, command: [counter], deploy: {mode: replicated-job}}
"""
"""`idle` is the one that gets scaled: it starts no process."""
OWN, FOREIGN = "shop", "bank"
DEPLOY_REQUESTS = ("PUT stacks/{stack}", "POST stacks/{stack}/deployments", "POST stacks/{stack}/promotions")
"""They can ask for a rehearsal, which needs more rights than a deploy."""
TEMPLATE_REQUESTS = ("POST templates/search", "POST stacks/{stack}/template")
KNOWN_GOOD: dict[str, dict[str, Any]] = {
    "PUT stacks/{stack}": {"body": {"compose": COMPOSE}, "media_type": "application/json"},
    "POST stacks/{stack}/deployments": {"body": {"rehearsal": "only"}, "media_type": "application/json"},
    "PUT receivers/{receiver}": {"body": {"address": {"kind": "webhook", "url": "https://127.0.0.1:1/"}}},
    "POST volumes": {"body": {"name": "shop_new"}, "media_type": "application/json"},
    "POST stacks/{stack}/clones": {"body": {"name": "shop-copy"}, "media_type": "application/json"},
    "PUT stacks/{stack}/git": {
        "body": {"options": {"url": "http://127.0.0.1:1/a"}, "checks_access": False},
        "media_type": "application/json",
    },
    "POST volume-imports": {"body": {"name": "shop_imported"}, "media_type": "application/json"},
    "PUT backup-repositories/{repository}": {"body": {"access": {"url": "nodes"}}},
    "POST volumes/{volume}/restore": {"body": {"snapshot": "a"}, "media_type": "application/json"},
    "DELETE volumes/{volume}": {"query": {"force": 1}},
    "DELETE volumes/{volume}/snapshots/{snapshot}": {"query": {"force": 1}},
    "GET image-scans/report": {"query": {"image": "shop.web"}},
    "GET secrets/{name}/value": {"query": {"for": "CQ" + "A" * 41 + "="}},
    "GET tasks/{task}/logs": {"query": {"follow": 1, "since": 2**33}},
    "GET tasks/{task}/output": {"query": {"follow": 1, "since": 2**33}},
}
"""Valid requests that the generator would not find."""


class Caller(NamedTuple):
    role: str
    is_for_stacks: bool
    token: str


class Target:
    def __init__(self, lab: Cluster, provider: Valid) -> None:
        self.valid = ValidRequests(lab, provider)
        self.made, self.agent, self.session = lab, lab.agents[0], requests.Session()
        self.session.trust_env = False
        self.document = self.agent.request("GET", "/v1/openapi.json", timeout_s=60)
        self.askers = [Caller("nobody", False, ""), Caller("nobody", False, "a.b.c")]
        # Scoped roles ask first, while another stack's objects still exist.
        self.askers += [self._create_caller(role, stacks) for stacks in (["sh*p"], []) for role in ROLES[1:]]
        for agent in lab.agents[1:]:  # these nodes exist only to be removed
            self.agent.request("PATCH", f"/v1/nodes/{agent.name}", {"cordoned": True})
        self.names = {stack: self._deployed(stack) for stack in (FOREIGN, OWN)}
        self.faults: dict[tuple[str, str], str] = {}
        self.succeeded: set[str] = set()
        self.sent = 0

    def _create_caller(self, role: str, stacks: list[str]) -> Caller:
        expected = {"name": f"fuzz-{role}-{len(stacks)}", "role": role, "stacks": stacks}
        return Caller(role, bool(stacks), self.agent.request("POST", "/v1/access/tokens", expected)["credential"])

    def _deployed(self, stack: str) -> dict[str, str]:
        """Deploy a stack and return real values for path parameters, since generated ones only get a 404."""
        self.made.deploy(stack, COMPOSE)
        task = eventually("it runs", lambda: next(t for t in self.made.tasks(f"{stack}.web") if t["ready"]), 60)
        runs = eventually("the job has begun", lambda: self.agent.get(f"/v1/jobs/{stack}.once/runs")["items"], 60)
        for kind in ("secrets", "configs"):
            self.agent.request("POST", f"/v1/{kind}/{stack}", {"value": "AAAA", "stacks": [stack]})
        own = {"stack": stack, "service": f"{stack}.idle", "job": f"{stack}.once", "name": stack, "scope": stack}
        own |= {"number": "1", "volume": f"{stack}_data", "operation": self._operate("/v1/volumes", f"{stack}_data")}
        self._operate(f"/v1/volumes/{stack}_data/snapshots", "a")
        return own | {"task": task["id"], "run": runs[0]["id"], "node": self.agent.name, "kind": "tasks"}

    def _operate(self, path: str, name: str) -> str:
        id_: str = self.agent.request("POST", path, {"name": name})["id"]
        eventually("the operation ends", lambda: self.agent.get(f"/v1/volume-operations/{id_}")["is_finished"], 60)
        return id_

    def try_operation(self, operation: Any) -> None:
        if (valid := self.valid.prepared(short_label(operation))) is not None:
            self._send(operation.Case(**valid), OWN)
        cases = [case for mode in schemathesis.GenerationMode for case in examples(operation, mode)]
        parts = re.findall(r"{(\w+)}", operation.path)
        if (known := KNOWN_GOOD.get(short_label(operation))) is not None:
            cases.insert(0, operation.Case(**known))
        for number, case in enumerate(cases):
            # The first, simplest example targets both stacks. The others are sent with generated and with real names.
            for stack in (FOREIGN, OWN) if parts and number == 0 else (None, OWN) if parts else (None,):
                if stack is not None:
                    case.path_parameters = {part: self.names[stack].get(part, "a") for part in parts}
                self._send(case, stack)

    def _send(self, case: Any, stack: str | None) -> None:
        request = case.as_transport_kwargs(base_url=f"http://{self.agent.host.address}:8420")
        for client in self.askers:
            request["headers"]["Authorization"] = f"Bearer {client.token}" if client.token else None
            with self.session.request(**request, stream=True, timeout=60, allow_redirects=False) as answer:
                self.sent += 1
                text = answer.text if "Content-Length" in answer.headers else ""
                if fault := judged(case, client, stack, answer.status_code, text):
                    message = (
                        f"{client[:2]} {answer.url} {answer.request.body!r:.300} -> {answer.status_code} {text:.300}"
                    )
                    self.faults.setdefault((case.operation.label, fault), message)
                if answer.ok:
                    self.succeeded.add(case.operation.label)
                if text and "json" in answer.headers["Content-Type"] and client.role == "admin":
                    case.operation.validate_response(answer)


def short_label(operation: Any) -> str:
    return re.sub("/v1/(dry-run/)?", "", operation.label)


def judged(case: Any, client: Caller, stack: str | None, status: int, text: str) -> str:
    """Return what is wrong with a response, or an empty string."""
    label = short_label(case.operation)
    least, for_stacks = next((role, scope) for pattern, role, scope in ALLOWED if re.fullmatch(pattern, label))
    if label == "GET stacks/{stack}/source" and str((case.query or {}).get("reveal")).lower() == "true":
        least = "admin"  # as for a secret's value
    # A dry run rehearses nothing.
    can_rehearse = label in DEPLOY_REQUESTS and "dry-run" not in case.operation.path
    if can_rehearse and isinstance(case.body, dict) and case.body.get("rehearsal") in ("only", "first"):
        role_to_succeed = "admin"  # as for a clone
    elif label == "POST stacks/{stack}/restore" and isinstance(case.body, dict):
        is_beyond_deploy = case.body.get("name") or case.body.get("repository")
        role_to_succeed = "admin" if is_beyond_deploy else least
    elif label == "POST stacks/{stack}/refresh":
        role_to_succeed = "admin"  # as for a clone of its source
    elif label in TEMPLATE_REQUESTS and isinstance(case.body, dict) and case.body.get("source"):
        role_to_succeed = "admin"  # as for a Git repository
    else:
        role_to_succeed = least
    is_own = stack == OWN or any(
        re.match(r"sh.*p(\.|$)", str(parameter)) for parameter in case.path_parameters.values()
    )
    reaches = not client.is_for_stacks or for_stacks == "any" or (for_stacks == "own" and is_own)
    may = RANKS.index(client.role) >= RANKS.index(least) and reaches
    if status >= 500 or status == 429:
        return "it fails"
    may_succeed = may and RANKS.index(client.role) >= RANKS.index(role_to_succeed)
    if not may_succeed and status < 400:
        return "it succeeds without the right"
    if not may and status not in (401, 403) and (stack or not case.path_parameters):
        return "it gets past the check of rights"
    if may_succeed and status in (401, 403) and not client.is_for_stacks and client.role != "nobody":
        return "it is denied in spite of the right"
    if (
        client.is_for_stacks
        and FOREIGN in text
        and FOREIGN not in repr((stack, case.path_parameters, case.query, case.body))
    ):
        return "it tells of another stack"
    return ""


def examples(operation: Any, mode: schemathesis.GenerationMode) -> list[Any]:
    found = []

    @given(operation.as_strategy(generation_mode=mode))
    @settings(
        max_examples=EXAMPLES or (3 if mode.is_positive else 1),
        derandomize=not EXAMPLES,
        database=None,
        deadline=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    def collect(case: Any) -> None:
        found.append(case)

    try:
        collect()
    except (Unsatisfiable, SkipTest):
        assert mode.is_negative, "only an operation that takes anything has no wrong request"
    return found


def main() -> None:
    if not EXAMPLES:
        # Hypothesis mixes in literals of all loaded modules, so any change of the code would change the examples.
        providers._get_local_constants = providers.Constants
    with cluster(3, "process", workers=2) as lab, provider_in_a_thread(lab.workspace.path) as provider:
        # Generated URLs must not reach any real host.
        lab.agents[0].environment |= {"https_proxy": "http://127.0.0.1:1", "no_proxy": "127.0.0.1"}
        lab.start("--set", "api.requests_per_s=0")
        with (found := Target(lab, provider)).session:
            check_document(found)
            check_operations(found)


def check_document(target: Target) -> None:
    schemathesis.openapi.from_dict(target.document).validate()


def check_operations(target: Target) -> None:
    operations = [operation.ok() for operation in schemathesis.openapi.from_dict(target.document).get_all_operations()]

    # Operations that delete objects which others need run last.
    for operation in sorted(
        operations,
        key=lambda operation: (
            short_label(operation) == "DELETE nodes/{node}",
            operation.label == "DELETE /v1/volumes/{volume}",
            operation.method != "get" and "dry-run" not in operation.path,
            operation.method == "delete",
            operation.path.startswith(("/v1/nodes", "/v1/policies", "/v1/ca/")),
        ),
    ):
        target.try_operation(operation)

    never_succeeded = sorted({operation.label for operation in operations} - target.succeeded)
    print(target.sent, "requests; never a success:", never_succeeded)  # noqa: T201
    assert not target.faults, "\n".join(f"{where}: {reported}" for where, reported in target.faults.items())
    assert len(target.succeeded) > len(operations) * 0.75, "the requests get past the checks of names and bodies"


if __name__ == "__main__":
    main()
