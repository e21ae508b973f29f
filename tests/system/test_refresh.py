"""Staging gets production's MariaDB and uploads from another node, sanitized, and keeps its own passwords."""

import pytest

from lab.volumes import volume_cluster
from tests.system.databases import IDLE, Stack, image_store, only_on, output

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]

STARTING = {"interval": "30s", "start_period": "5m", "start_interval": "1s"}
SCRUB = "echo anonymous >/uploads/name"


def deploy(stack, agent):
    passwords = {"MARIADB_ROOT_PASSWORD": f"{stack.name}-root", "MARIADB_PASSWORD": f"{stack.name}-user"}
    database = {
        "image": "mariadb:11",
        "environment": passwords | {"MARIADB_USER": "shop", "MARIADB_DATABASE": "shop"},
        "volumes": ["data:/var/lib/mysql"],
        "healthcheck": {
            "test": "mariadb-admin ping --host=127.0.0.1 || mariadb --host=127.0.0.1 2>&1 | grep -q denied",
            **STARTING,
        },
        "deploy": only_on(agent),
    }
    web = {**IDLE, "volumes": ["uploads:/uploads"], "deploy": only_on(agent)}
    stack.deploy({"db": database, "web": web}, data={}, uploads={})


def query(stack, user, password, statement):
    client = ["mariadb", "--host=127.0.0.1", f"--user={user}", f"--password={password}", "--skip-column-names", "shop"]
    return stack.cli("exec", f"{stack.name}.db", *client, "-e", statement, check=False)


def test_staging_on_another_node_keeps_its_passwords_and_can_get_its_data_back(tmp_path):
    with volume_cluster(image_store()) as lab:
        lab.start()
        shop, staging = Stack(lab, "shop", tmp_path), Stack(lab, "staging", tmp_path)
        for stack, agent in zip((shop, staging), lab.agents, strict=False):
            deploy(stack, agent)
            stack.shell("web", f"echo {stack.name} >/uploads/name; touch /uploads/only-{stack.name}")
        statements = (
            "CREATE TABLE orders (n int); INSERT INTO orders VALUES (7); CREATE USER reports IDENTIFIED BY 'pw'"
        )
        assert query(shop, "root", "shop-root", statements + "; GRANT SELECT ON shop.* TO reports").returncode == 0

        refreshed = output(
            shop.cli("restore", "shop", "--into", "staging", "--sanitize", f"web sh -c '{SCRUB}'", "--yes")
        )

        assert staging.shell("web", "cat /uploads/name; ls /uploads").split() == ["anonymous", "name", "only-shop"]
        assert shop.shell("web", "cat /uploads/name") == "shop"
        assert staging.volume().primary() is lab.agents[1]
        for user, password in (("root", "staging-root"), ("shop", "staging-user")):
            assert query(staging, user, password, "SELECT n FROM orders").stdout.strip() == "7"
        for user, password in (("root", "shop-root"), ("shop", "shop-user"), ("reports", "pw")):
            assert query(staging, user, password, "SELECT 1").returncode != 0

        saved_data = refreshed.partition("--from ")[2].partition("'")[0]
        staging.cli("restore", "staging", "--from", saved_data, "--yes")
        assert staging.shell("web", "cat /uploads/name") == "staging"
