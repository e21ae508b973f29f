"""A build from Git never gets the plaintext of a SOPS file, while the service does."""

import json
import os
from pathlib import Path

import pytest

from lab import conda_tools, image
from lab.cluster import NotYet, cluster, eventually
from lab.forges import Checkout, Gitea
from lab.workspace import run
from tests.system.databases import Stack

pytestmark = pytest.mark.full
WITHIN_S = 300.0
DOCKERFILE = "FROM scratch\nADD busybox.tar /\nCOPY . /app/\nCOPY --from=settings . /settings/\n"


def test_copying_the_whole_context_leaves_sops_files_out(tmp_path: Path) -> None:
    if reason := conda_tools.why_unavailable("gitea") or conda_tools.why_unavailable("go-sops"):
        pytest.skip(reason)
    sops = conda_tools.install("go-sops")
    with cluster(1, "podman") as lab:
        agent = lab.agents[0]
        agent.environment |= {"PATH": f"{os.environ['PATH']}:{sops.parent}", "no_proxy": "*"}
        lab.start()
        gitea = Gitea(lab.workspace, lab.addresses[0].rpartition(".")[0] + ".254")
        gitea.request("POST", "user/repos", {"name": "shop", "private": True, "default_branch": "main"})
        checkout = Checkout(lab.workspace.path / "checkout", gitea.url("ada/shop", "ada"))
        checkout.push({"README.md": ""})
        options = {"url": gitea.url("ada/shop"), "ca": gitea.ca_file.read_text(), "builds": True}
        setup = agent.request("PUT", "/v1/stacks/shop/git", {"options": options, "token": gitea.tokens["ada"]}, 60)

        (plain := tmp_path / "plain.env").write_text("WORD=quill\n")
        recipient = f"--age={setup['age_recipient']}"
        encrypted = run("env", "SOPS_DISABLE_VERSION_CHECK=1", str(sops), "encrypt", recipient, str(plain))
        image.build_archive(checkout.directory / "busybox.tar")
        build = {"context": ".", "additional_contexts": {"settings": "./settings"}}
        web = {"build": build, "env_file": ["app.env"], "command": ["sleep", "3600"], "stop_grace_period": "0s"}
        files = {"compose.yaml": json.dumps({"services": {"web": web}}), "Dockerfile": DOCKERFILE, "settings/a": ""}
        commit = checkout.push(files | {"app.env": encrypted, "settings/unused.env": encrypted})

        def is_deployed() -> bool:
            view = agent.get("/v1/stacks/shop/git")
            assert (view["commit"], view["state"]) != (commit, "failed"), view
            if (view["commit"], view["state"]) != (commit, "healthy"):
                raise NotYet(json.dumps(view))
            return True

        eventually("the commit is deployed", is_deployed, WITHIN_S, 0.5)
        listing = Stack(lab, "shop", tmp_path).shell("web", "echo $WORD /app/*.* /app/settings/* /settings/*")

    assert listing == "quill /app/README.md /app/busybox.tar /app/compose.yaml /app/settings/a /settings/a"
