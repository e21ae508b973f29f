"""A worker's Podman pulls through its agent: upstream, pushed and signed images, and updates that stop first."""

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from lab import image
from lab.cluster import ApiFailure, Cluster, cluster, eventually
from lab.hosts import rate_limited
from lab.registry import registry
from lab.signing import Repository, public_pem
from lab.workspace import run
from tests.system.one_service import host_of

pytestmark = pytest.mark.full


class PullLab(NamedTuple):
    cluster: Cluster
    address: str
    home: Path
    root: bytes

    def podman(self, *arguments: str) -> str:
        return run(*host_of(self.cluster.agents[1]).podman(), *arguments)

    def deploy(self, stack: str, name: str, **keys: object) -> None:
        """Deploy one task on the worker."""
        placement = {"constraints": [f"node.hostname=={self.cluster.agents[1].name}"]}
        deploy = {"placement": placement, "update_config": {"order": "stop-first", "failure_action": "rollback"}}
        service = {"image": name, "command": ["/bin/sleep", "600"], "stop_grace_period": "0s", "deploy": deploy}
        self.cluster.deploy(stack, json.dumps({"services": {"web": {**service, **keys}}}))

    def container(self, stack: str) -> dict[str, Any]:
        self.cluster.wait_converged(stack, 90)
        found = self.podman("ps", "-q", "--filter", f"label=io.swarmlet.service={stack}.web").strip()
        details: dict[str, Any] = json.loads(self.podman("inspect", found))[0]
        return details


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PullLab]:
    """A voter and a worker. Only the voter trusts the registry, so the worker cannot pull from it directly."""
    home = tmp_path_factory.mktemp("home")
    image.build_archive(home / "root.tar")
    with cluster(2, "podman", workers=1) as lab, pytest.MonkeyPatch.context() as patch:
        host = host_of(lab.agents[0])
        with registry(home, host.address, host.enter()) as (address, settings):
            for name in ("no_proxy", "NO_PROXY"):
                patch.setenv(name, "*")
            lab.agents[0].environment["CONTAINERS_REGISTRIES_CONF"] = str(settings)
            lab.start()
            yield PullLab(lab, address, home, (home / "root.tar").read_bytes())


def test_update_stops_the_old_task_only_if_the_new_image_can_be_pulled(lab: PullLab) -> None:
    repository = Repository(lab.address, lab.root)
    repository.wrap_in_index()
    lab.deploy("updated", f"{repository.name}:1")
    assert "VERSION=1" in lab.container("updated")["Config"]["Env"]

    repository.push("1", "moved")
    lab.cluster.agents[0].cli("image", "pull", f"{repository.name}:1")
    lab.deploy("updated", f"{repository.name}:1")
    serving = lab.container("updated")
    assert "VERSION=moved" in serving["Config"]["Env"]

    broken = Repository(lab.address, lab.root + bytes(1024))
    (layer,) = (file for file in lab.home.glob("images/**/data") if file.stat().st_size == len(lab.root) + 1024)
    layer.unlink()
    lab.deploy("updated", f"{broken.name}:1")
    history = "/v1/services/updated.web/history"
    eventually("it rolls back", lambda: "pull the new image" in str(lab.cluster.agents[0].get(history)), 90, 2)
    assert lab.container("updated")["Id"] == serving["Id"]


def test_pushed_image_is_usable_only_by_its_own_name(lab: PullLab) -> None:
    agent, source = lab.cluster.agents[0], Repository(lab.address, lab.root)
    archive = lab.home / "secret.tar"
    run("skopeo", "copy", "--src-tls-verify=false", f"docker://{source.name}:1", f"oci-archive:{archive}")
    agent.cli("image", "push", str(archive), "bank/ledger:1")
    lab.deploy("bank", "swarmlet.internal/bank/ledger:1")
    container = lab.container("bank")
    digest = lab.podman("image", "inspect", "--format", "{{.Digest}}", container["Image"]).strip()

    def messages() -> list[str]:
        return [task["message"] for task in lab.cluster.tasks("thief.web")]

    for name in (container["Image"], f"localhost/anything@{digest}"):
        lab.deploy("thief", name, pull_policy="never")
        refusal = f"image {name[:30]}"
        eventually(
            refusal, lambda text=refusal: any(text in line and "not on this node" in line for line in messages()), 60
        )


def test_t8_3_verified_image_runs_even_after_its_tag_has_moved(lab: PullLab) -> None:
    agent, moved, tools = lab.cluster.agents[0], Repository(lab.address, lab.root), Repository(lab.address, lab.root)
    agent.request("PUT", "/v1/policies/shop/signers/ci", {"public_key": public_pem()})
    with pytest.raises(ApiFailure, match="needs a signature"):
        lab.deploy("shop", f"{moved.name}:1")
    moved.sign()
    lab.deploy("shop", f"{moved.name}:1", scale=0)

    moved.push("1", "evil")
    agent.cli("scale", "shop.web", "1")

    assert "VERSION=1" in lab.container("shop")["Config"]["Env"]
    debug = ("task", "debug", "shop.web", "/bin/echo", "hello", "--image", f"{tools.name}:1")
    assert "needs a signature" in agent.cli(*debug, check=False).stderr
    tools.sign()
    assert agent.cli(*debug).stdout == "hello\n"


def test_slow_pulls_show_their_bytes_and_outlast_the_rollouts_deadline(lab: PullLab) -> None:
    agent, file = lab.cluster.agents[0], lab.home / "slow.yaml"
    placement = {"constraints": [f"node.hostname=={lab.cluster.agents[1].name}"]}
    for order in ("start-first", "start-first", "stop-first"):
        # The transfer takes twice as long as the deadline.
        repository = Repository(lab.address, lab.root + os.urandom(30_000_000 - len(lab.root)))
        service = {
            "image": f"{repository.name}:1",
            "command": ["/bin/sleep", "600"],
            "stop_grace_period": "0s",
            "deploy": {"placement": placement, "update_config": {"order": order, "monitor": "0s"}},
            "x-swarmlet": {"rollout": {"deadline": "15s"}},
        }
        file.write_text(json.dumps({"services": {"web": service}}))
        with rate_limited(host_of(lab.cluster.agents[1]).link, 1):
            output = agent.cli("deploy", "slow", "-f", str(file)).stdout

        assert len(set(re.findall(r"pulling.*\[(.*) of 28.6 MiB\]", output))) > 3, output
