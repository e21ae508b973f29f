"""A template's routes behave as they do behind its own platform's Traefik."""

import json

import pytest

from swarmlet.features.templates.core.conversion import Project
from swarmlet.model.service.ingress import HttpPolicy
from tests.features.templates.template_builders import DOMAIN, a_coolify_template, a_dokploy_template, convert, parse

MANIFEST = """
    [variables]
    main_domain = "${domain}"
    [config]
    env = ["HOST=${main_domain}"]
    domains = [{serviceName = "web", port = 80, host = "${main_domain}", path = "PATH"}]
"""
ENABLE = "traefik.enable=true"
OWN_HOST = "Host(`${HOST}`)"


def convert_dokploy(path: str = "/", web: list[str] | None = None, api: list[str] | None = None) -> Project:
    services = {"web": {"image": "notes:1", "labels": web or []}, "api": {"image": "api:1", "labels": api or []}}
    return convert(a_dokploy_template(json.dumps({"services": services}), MANIFEST.replace("PATH", path)))


def convert_coolify(path: str = "", image: str = "notes:1", labels: list[str] | None = None) -> Project:
    web = {"image": image, "environment": [f"SERVICE_URL_WEB_80={path}"], "labels": labels or []}
    return convert(a_coolify_template(json.dumps({"services": {"web": web}})))


def read_policies(project: Project) -> dict[tuple[str, str, int], HttpPolicy | None]:
    """Return the policy of each route by its service, URL and port."""
    policies = {}
    for name, service in parse(project).services.items():
        policies |= {(name, route.host + route.path, route.port): route.policy for route in service.ingress}
    return policies


def a_policy(**settings: object) -> HttpPolicy:
    return HttpPolicy.model_validate({"response_timeout_s": 0, **settings})


def a_router(rule: str, **options: str) -> list[str]:
    return [f"traefik.http.routers.own.{name}={value}" for name, value in {"rule": rule, **options}.items()]


@pytest.mark.parametrize(
    ("path", "route_path", "is_string_prefix"), [("/", "/", False), ("/ws", "/ws", True), ("/ws/", "/ws", False)]
)
def test_dokploy_route_has_no_timeout_and_matches_within_a_segment(
    path: str, route_path: str, is_string_prefix: bool
) -> None:
    expected = {("web", DOMAIN + route_path, 80): a_policy(is_string_prefix=is_string_prefix)}

    assert read_policies(convert_dokploy(path)) == expected


def test_coolify_route_has_no_timeout_and_compresses() -> None:
    assert read_policies(convert_coolify()) == {("web", f"{DOMAIN}/", 80): a_policy(compresses=True)}


@pytest.mark.parametrize(
    ("image", "strips_path"),
    [("notes:1", True), ("appwrite/appwrite", False), ("ghost:5", False), ("ghcr.io/rybbit-io/rybbit-backend", False)],
)
def test_coolify_strips_the_path_except_for_some_images(image: str, strips_path: bool) -> None:
    expected = a_policy(compresses=True, is_string_prefix=True, strips_path=strips_path)

    assert read_policies(convert_coolify("/api", image)) == {("web", f"{DOMAIN}/api", 80): expected}


def test_router_in_labels_becomes_a_route() -> None:
    labels = [
        ENABLE,
        *a_router(f"{OWN_HOST} && PathPrefix(`/docs`)", middlewares="redirect-to-https@file,strip"),
        "traefik.http.middlewares.strip.stripprefix.prefixes=/docs",
        "traefik.http.services.own.loadbalancer.server.port=81",
    ]

    assert read_policies(convert_dokploy(api=labels)) == {
        ("web", f"{DOMAIN}/", 80): a_policy(),
        ("api", f"{DOMAIN}/docs", 81): a_policy(is_string_prefix=True, strips_path=True),
    }


def test_grpc_router_without_a_host_serves_only_the_templates_host() -> None:
    labels = [
        *a_router("PathPrefix(`/a.Signal/`)", entrypoints="https"),
        "traefik.http.services.own.loadbalancer.server.port=81",
        "traefik.http.services.own.loadbalancer.server.scheme=h2c",
    ]

    assert read_policies(convert_coolify(labels=labels)) == {
        ("web", f"{DOMAIN}/", 80): a_policy(compresses=True),
        ("web", f"{DOMAIN}/a.Signal/", 81): a_policy(is_string_prefix=True, is_http2=True),
    }


def test_router_that_repeats_a_route_changes_nothing() -> None:
    assert read_policies(convert_dokploy(web=a_router(OWN_HOST))) == read_policies(convert_dokploy())


def test_router_of_a_service_that_traefik_ignores_changes_nothing() -> None:
    labels = a_router(f"{OWN_HOST} && PathPrefix(`/docs`)")

    assert read_policies(convert_dokploy(api=labels)) == read_policies(convert_dokploy())


@pytest.mark.parametrize("rule", ["Host(`bank.example`)", "HostRegexp(`^.+\\.${HOST}$$`)", "PathPrefix(`/`)"])
def test_router_for_other_hosts_is_left_out_and_named(rule: str) -> None:
    project = convert_dokploy(api=[ENABLE, *a_router(rule)])

    assert read_policies(project) == read_policies(convert_dokploy()) and project.hosts == {DOMAIN}
    assert any("routers" in note and "'own'" in note for note in project.notes)


@pytest.mark.parametrize("option", ["ipallowlist.sourcerange=10.0.0.0/8", "basicauth.users=ann:secret"])
def test_restriction_in_labels_closes_its_route(option: str) -> None:
    middleware = f"traefik.http.middlewares.guard.{option}"
    router = a_router(f"{OWN_HOST} && PathPrefix(`/admin`)", middlewares="guard")
    # Coolify adds a service's middlewares to its routes.
    projects = {"/admin": convert_dokploy(web=[*router, middleware]), "/": convert_coolify(labels=[middleware])}

    for path, project in projects.items():
        policy = read_policies(project)["web", DOMAIN + path, 80]
        assert policy is not None and policy.is_denied
        assert any("'deny: true'" in note and DOMAIN + path in note for note in project.notes)


def test_restriction_in_labels_closes_the_routes_that_it_may_outrank() -> None:
    labels = a_router(OWN_HOST, middlewares="sso@file", priority="1000")

    policies = read_policies(convert_dokploy("/api", web=labels))

    assert len(policies) == 2 and all(policy and policy.is_denied for policy in policies.values())


def test_other_settings_in_labels_are_named() -> None:
    labels = [*a_router(OWN_HOST, middlewares="a"), "traefik.http.middlewares.a.headers.framedeny=true"]

    project = convert_dokploy(web=labels)

    assert read_policies(project) == read_policies(convert_dokploy())
    assert any("settings" in note and f"{DOMAIN}/" in note for note in project.notes)
