"""A copy of `.env.example` starts no service with an empty password, and its optional variables hold nothing."""

import pytest

from tests.features.deployments.plan.test_lost_values import DEPLOY, a_stack, deploy, write
from tests.features.stacks.routes.test_variables import Cluster, cluster

__all__ = ["cluster"]

RISK = "opens-access:shop.web"
SECRET = "secrets: {gate: {environment: X}}"
GUARDS = [
    ("environment: {ADMIN_PASSWORD: '${X}'}", "X="),
    ("environment: ['SECRET_KEY=$X']", 'X=""'),
    ("environment: {GATE: '${PASSWORD}'}", "PASSWORD="),
    ("environment: [ADMIN_TOKEN]", "ADMIN_TOKEN="),
    ("env_file: .env", "SMTP_HOST=\nAPP_KEY="),
    ("command: redis-server --requirepass ${X}", "X="),
    ("command: [serve, --password, '${X}']", "X="),
    ("environment: {URL: 'postgres://shop:${X}@db/shop'}", "X="),
    ("secrets: [gate]", "X="),
]
OPTIONAL = [
    ("env_file: .env", "SMTP_PASSWORD=\nAWS_SECRET_ACCESS_KEY=\nSENTRY_DSN=\nOPENAI_API_KEY=\nFLAGS=\nAPP_KEY=set"),
    ("environment: {MAIL_PASSWORD: '${PASSWORD}', BANNER: '${X}'}", "X=\nPASSWORD="),
    ("environment: {REDIS_PASSWORD: '${REDIS_PASSWORD:-}', BANNER: '${X}'}", "X=\nREDIS_PASSWORD="),
    ("environment: {ADMIN_PASSWORD: ''}", "X="),
    ("command: serve ${X}", "X="),
]


@pytest.mark.parametrize(("cases", "is_held"), [(GUARDS, True), (OPTIONAL, False)], ids=["guards", "optional"])
async def test_empty_value_holds_a_deploy_only_if_it_guards_the_service(
    cluster: Cluster, cases: list[tuple[str, str]], is_held: bool
) -> None:
    for keys, lines in cases:
        write({"compose.yaml": a_stack(keys, SECRET if "gate" in keys else ""), ".env": lines})

        output = await cluster.run("plan")

        assert "shop.web" in output and (RISK in output) is is_held, (keys, output)


async def test_empty_password_is_accepted_once(cluster: Cluster) -> None:
    compose = a_stack("environment: {PASSWORD: '${PASSWORD}'}")
    write({"compose.yaml": compose, ".env": "PASSWORD="})
    assert "EMPTY PASSWORD" in await cluster.run(DEPLOY) and not cluster.state.services

    await cluster.run(f"{DEPLOY} --accept-risk {RISK}")
    write({"compose.yaml": compose.replace("web:1", "web:2")})

    await deploy(cluster)
    assert cluster.environment == {"PASSWORD": ""}
