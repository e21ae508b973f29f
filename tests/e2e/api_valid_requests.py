"""Valid requests for operations where generated ones always fail for lack of a key, a provider or a certain state.

A rejection proves that the permission is checked only if the same request succeeds with that permission.
"""

import asyncio
import secrets
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from pathlib import Path
from threading import Thread
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from lab.cluster import Cluster, eventually
from lab.openid import CLIENT_ID, an_openid_provider
from lab.signing import KEY, public_pem
from swarmlet.client import ApiClient
from swarmlet.cluster.pki.authority import ClusterCa
from swarmlet.cluster.pki.host_certificates import create_signing_request, key_pem
from swarmlet.features.images.client.push import push_archive
from swarmlet.features.machines.release.upload import upload_release
from tests.e2e.test_bootstrap import write_release
from tests.features.images.archive_builders import write_docker_archive

WITHIN_S = 60
HOST = "shop.example"
CSR = x509.load_der_x509_csr(create_signing_request([HOST], KEY)).public_bytes(Encoding.PEM).decode()
CHAIN = ClusterCa.generate().sign_server(KEY.public_key(), [HOST], time.time())
Valid = dict[str, Any]
"""The arguments of a schemathesis case."""


def at(body: object = None, **path: str) -> Valid:
    return {"path_parameters": path, **({} if body is None else {"body": body})}


OBJECTS = {
    "policies/{scope}/signers/{name}": at({"public_key": public_pem()}, scope="spare", name="a"),
    "policies/{scope}/exceptions/{rule}": at({"owner": "ada", "duration_s": 600}, scope="spare", rule="devices"),
    "registry-logins/{registry}": at({"username": "ada", "password": "a"}, registry="127.0.0.1:1"),
    "certificates/{host}": at({"certificate": CHAIN, "key": key_pem(KEY).decode()}, host=HOST),
    "oidc/mappings/{mapping}": at({"claim": "sub", "value": "a", "grant": {"role": "viewer"}}, mapping="a"),
}
"""The objects that `PUT` creates and `DELETE` removes."""
FIXED = {
    **{f"PUT {path}": valid for path, valid in OBJECTS.items()},
    "POST access/certificates": at({"name": "ada", "role": "viewer", "csr": CSR}),
    "DELETE access/credentials/{name}": at(name="ada"),
    "GET configs/{name}/value": {**at(name="shop"), "query": {"for": "CQ" + "A" * 41 + "="}},
    **{f"POST {kind}/{{name}}": at({"value": "AAAA"}, name="new") for kind in ("secrets", "configs")},
    **{f"POST {kind}/{{name}}/rotate": at({"value": "BBBB"}, name="shop") for kind in ("secrets", "configs")},
    "PATCH settings": at({"values": {"alerts.disk_hours": "5"}}),
    "PUT voters": at({"voters": None}),
    "PUT nodes/{node}/role": at({"role": "node"}, node="node3"),
    "POST nodes/{node}/remove": {**at(node="node2"), "query": {"force": 1}},
}
IMAGE = "shop/valid:1"
WITH_IMAGE = {
    "GET images/details": {"query": {"name": IMAGE}},
    "POST images/tags": at({"source": IMAGE, "target": "shop/valid:2"}),
    "DELETE images/tags": {"query": {"name": IMAGE}},
    "POST images/pull": at({"name": f"swarmlet.internal/{IMAGE}"}),
    "POST images/load": at({"repository": "registry.invalid/a", "manifests": {}, "tags": {}}),
}


class ValidRequests:
    def __init__(self, lab: Cluster, provider: Valid) -> None:
        self._made, self._agent, self._provider = lab, lab.agents[0], provider

    def prepared(self, label: str) -> Valid | None:
        """Set up the state that the operation needs and return a valid request, if one is known."""
        (method, _, path), ask = label.partition(" "), self._agent.request
        if path.startswith(("oidc", "login")):
            ask("PUT", "/v1/oidc", self._provider)
        if label == "POST stacks/{stack}/deployments/{number}/approvals":
            return self._hold_deployment()
        if label == "POST stacks/{stack}/deployments/{number}/cancel":
            return at(**self._hold_deployment()["path_parameters"])
        if method == "DELETE" and (created := OBJECTS.get(path)):
            ask("PUT", "/v1/" + path.format(**created["path_parameters"]), created["body"])
            return at(**created["path_parameters"])
        return FIXED.get(label) or self._with_image(label) or self._by_state(label, path)

    def _with_image(self, label: str) -> Valid | None:
        valid = WITH_IMAGE.get(label)
        if valid:
            archive = write_docker_archive(self._made.workspace.path / "image", b"a")
            push_archive(ApiClient(f"unix://{self._agent.socket}"), Path(archive), IMAGE)
        return valid

    def _by_state(self, label: str, path: str) -> Valid | None:
        valid, ask = None, self._agent.request
        match label:
            case "PUT oidc":
                valid = at(self._provider)
            case "GET backup":
                self._agent.add_backup_recipient()
            case "DELETE join-tokens/{id}":
                valid = at(id=ask("POST", "/v1/join-tokens", {})["id"])
            case "POST releases":
                release = write_release(self._made.workspace.path / "release.tar")
                valid = at({"digest": upload_release(ApiClient(f"unix://{self._agent.socket}"), release).digest})
            case "DELETE silences/{silence}":
                valid = at(silence=ask("POST", "/v1/silences", {"duration_s": 600})["id"])
            case "POST jobs/{job}/runs":
                valid = at({}, job=self._deployed("command: [counter], x-swarmlet: {job: {schedule: '@yearly'}}"))
            case "GET certificate-authority":
                self._deployed("scale: 0, x-swarmlet: {ingress: {host: a.example, port: 80}}")
                eventually("it has an authority", lambda: self._agent.get(f"/v1/{path}"), WITHIN_S)
            case "POST services/{service}/rollout":
                valid = at({"action": "pause"}, service=self._rolling_out())
            case "PUT services/{service}/one-offs/{name}" | "GET services/{service}/one-offs/{name}":
                service, command = self._deployed("scale: 0"), {"command": ["true"]}
                ask("PUT", f"/v1/services/{service}/one-offs/a", command)
                valid = at(command if label.startswith("PUT") else None, service=service, name="a")
            case "POST tasks/{task}/retry":
                valid = at(task=self._failing())
            case "DELETE nodes/{node}":
                valid = {**at(node=self._lost()), "query": {"force": 1}}
        return valid

    def _deployed(self, keys: str, service: str = "") -> str:
        stack = service.partition(".")[0] or f"sh{secrets.token_hex(4)}p"
        self._made.deploy(stack, f"services: {{web: {{image: swarmlet-demo:latest, {keys}}}}}", self._agent)
        return f"{stack}.web"

    def _rolling_out(self) -> str:
        service = self._deployed("scale: 0")
        history = f"/v1/services/{service}/history"
        eventually("it has a revision", lambda: self._agent.get(history)["items"], WITHIN_S)
        self._deployed("command: [a], deploy: {placement: {constraints: [node.hostname == none]}}", service)
        eventually("it has another", lambda: self._agent.get(history)["items"][1:], WITHIN_S)
        return service

    def _hold_deployment(self) -> Valid:
        """Return the approval of a deployment that removes a volume's mount."""
        stack = f"sh{secrets.token_hex(4)}p"
        web = "{image: swarmlet-demo:latest, command: [counter], volumes: ['data:/data']}"
        self._made.deploy(stack, f"services: {{web: {web}}}\nvolumes: {{data: }}", self._agent)
        request = {"compose": "services: {web: {image: swarmlet-demo:latest, scale: 0}}"}
        plan = partial(self._agent.request, "PUT", f"/v1/dry-run/stacks/{stack}", request)
        eventually("its volume exists", lambda: plan()["risks"], WITHIN_S, 0.2)
        reply = self._agent.request("PUT", f"/v1/stacks/{stack}", request)
        assert reply["status"] == "held", reply
        return at({"risks": [risk["id"] for risk in reply["risks"]]}, stack=stack, number=str(reply["deployment"]))

    def _failing(self) -> str:
        service = self._deployed("command: [none], deploy: {placement: {constraints: [node.hostname == node1]}}")
        return eventually(
            "it fails", lambda: next(t["id"] for t in self._made.tasks(service) if t["message"]), WITHIN_S
        )

    def _lost(self) -> str:
        last = self._made.agents[-1]
        if last in self._made.alive():
            last.lose_host()
        path = f"/v1/dry-run/nodes/{last.name}?force=1"
        eventually("it is down", lambda: self._agent.request("DELETE", path), WITHIN_S)
        return last.name


@contextmanager
def provider_in_a_thread(folder: Path) -> Iterator[Valid]:
    """Run an OIDC provider and yield the request body that configures it."""
    with asyncio.Runner() as runner:
        serving, ended = AsyncExitStack(), asyncio.Event()
        provider = runner.run(serving.enter_async_context(an_openid_provider(folder)))
        thread = Thread(target=runner.run, args=(ended.wait(),))
        thread.start()
        try:
            yield {"client": {"issuer": provider.issuer, "client_id": CLIENT_ID, "ca": provider.ca}}
        finally:
            runner.get_loop().call_soon_threadsafe(ended.set)
            thread.join()
            runner.run(serving.aclose())
