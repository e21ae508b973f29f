"""Releases that can never become ready fail within about a minute on default settings, not at the deadline."""

import json
from typing import Any

import pytest

from lab.cluster import cluster, eventually

pytestmark = pytest.mark.full

FAILURE_TIMEOUT_S = 75
EVIDENCE = "listens on 8080, but its route needs port 80"


def a_site(name: str, listen: str, **keys: object) -> str:
    web = {
        "image": "swarmlet-demo:latest",
        "pull_policy": "never",
        "command": ["sh", "-c", f"echo ok > /data/index.html; exec httpd -f -v -p {listen} -h /data"],
        "stop_grace_period": "1s",
        "volumes": ["data:/data"],
        "x-swarmlet": {"ingress": f"{name}.example.org"},
        **keys,
    }
    return json.dumps({"services": {"web": web}, "volumes": {"data": {}}})


def a_site_with_database(name: str, last_request: str, delay_s: int = 0) -> str:
    """Build a site on the wrong port whose connection stays open. Its database answers only the first request."""
    client = f"echo login; read reply; {last_request}; exec sleep 600"
    connect = f"until busybox nc db 5432 -e sh -c '{client}'; do sleep 1; done"
    script = f"sleep {delay_s}; {connect} & exec httpd -f -p 8080 -h /data"
    project = json.loads(a_site(name, "8080", command=["sh", "-c", script]))
    server = "read request; echo ok; exec sleep 600"
    project["services"]["db"] = {
        "image": "swarmlet-demo:latest",
        "pull_policy": "never",
        "command": ["busybox", "nc", "-ll", "-p", "5432", "-e", "sh", "-c", server],
        "stop_grace_period": "1s",
    }
    return json.dumps(project)


def test_an_unused_pool_does_not_hide_a_wrong_port_but_a_migration_keeps_its_time() -> None:
    with cluster(1, "podman") as lab:
        lab.start()

        def service(stack: str) -> dict[str, Any]:
            view: dict[str, Any] = lab.agents[0].get(f"/v1/services/{stack}.web")
            return view

        # The pool connects later, so a wrong verdict on the migration would come first.
        lab.deploy("migration", a_site_with_database("migration", "echo migrate"))
        lab.deploy("pool", a_site_with_database("pool", "true", delay_s=10))

        eventually("the pool fails", lambda: service("pool")["state"] == "failing", FAILURE_TIMEOUT_S, 1.0)
        assert EVIDENCE in service("pool")["problem"]
        assert service("migration")["state"] != "failing"


def test_wrong_port_is_rolled_back_soon_and_fails_a_first_deploy() -> None:
    with cluster(1, "podman") as lab:
        lab.use_default_observation()
        lab.start()

        def service(stack: str) -> dict[str, Any]:
            view: dict[str, Any] = lab.agents[0].get(f"/v1/services/{stack}.web")
            return view

        lab.deploy("shop", a_site("shop", "80"))
        lab.wait_converged("shop", 60)
        working_revision = service("shop")["revision"]

        lab.deploy("shop", a_site("shop", "8080"))
        lab.deploy("first", a_site("first", "8080"))
        lab.deploy("local", a_site("local", "127.0.0.1:80", healthcheck={"test": ["CMD", "true"]}))
        published = {"ports": ["6980:80"], "healthcheck": {"test": ["CMD", "true"]}, "x-swarmlet": {}}
        lab.deploy("checked", a_site("checked", "8080", **published))
        lab.deploy("bare", a_site("bare", "80", healthcheck={"test": ["CMD", "no-such-program"]}))

        eventually("the rollback", lambda: (service("shop")["rollout"] or {}).get("rollback"), FAILURE_TIMEOUT_S, 1.0)
        assert EVIDENCE in service("shop")["rollout"]["reason"]
        eventually("the old release serves", lambda: service("shop")["state"] == "healthy", 60, 1.0)
        assert service("shop")["revision"] == working_revision

        evidence_by_stack = {
            "first": EVIDENCE,
            "local": "only on loopback",
            "bare": "missing from the image",
            "checked": "listens on 8080, but its entry in 'ports' needs port 80",
        }
        for stack, evidence in evidence_by_stack.items():
            eventually(f"{stack} fails", lambda stack=stack: service(stack)["state"] == "failing", 20, 1.0)
            view = service(stack)
            assert (view["status"], view["ready"]) == ("down", 0)
            assert evidence in view["problem"]
        assert f"first.web is down: {service('first')['problem']}" in lab.agents[0].get("/v1/status")["problems"]
