"""Parsing `x-swarmlet: ingress` in its short and long forms."""

import base64
import json

import pytest

from swarmlet.dataplane.ingress.rules import TaskTls
from swarmlet.model.service.ingress import (
    BackendTls,
    ForwardAuth,
    HttpPolicy,
    HttpRoute,
    PathRewrite,
    PlainHttpMode,
    RegexRedirect,
    RequestRateLimit,
    SharedMiddleware,
)
from swarmlet.network.routing.ingress_routes import build_ingress_rules
from tests.compose.compose_builders import a_file, a_service, parse, parse_error
from tests.dataplane.ingress.ingress_builders import AUTHORITY, PEM

HASH = "$2y$10$N9qo8uLOickgx2ZMRZoMyeIjZAgcfl7p92ldGxad68LJZdL17lhWy"


def routes(ingress: str, beside: str = "") -> tuple[HttpRoute, ...]:
    return a_service(f"x-swarmlet: {{ingress: {ingress}}}\n{beside}").ingress


def policy(ingress: str) -> HttpPolicy:
    (route,) = routes(ingress)
    assert route.policy is not None
    return route.policy


def test_host_alone_defines_a_route() -> None:
    service = a_service("x-swarmlet: {ingress: shop.example.org}")

    assert service.ingress == (HttpRoute(host="shop.example.org", port=80, policy=HttpPolicy()),)
    assert service.template.ingress_ports == (80,)


def test_several_hosts_are_several_routes() -> None:
    found = routes("[a.example.org, {host: [B.example.org, '*.example.org'], path: /api/}, {path: {exact: /}}]")

    assert [(rule.host, rule.path, rule.policy and rule.policy.is_exact) for rule in found] == [
        ("a.example.org", "/", False),
        ("b.example.org", "/api", False),
        ("*.example.org", "/api", False),
        ("", "/", True),
    ]


@pytest.mark.parametrize(
    ("beside", "port"),
    [
        ("", 80),
        ("expose: ['3000']", 3000),
        ("ports: ['8443:443', '8080:80']", 80),
        ("ports: ['8080:3000', '5353:53/udp']", 3000),
        ("ports: ['3000']\nhealthcheck: {disable: true}", 3000),
    ],
)
def test_route_port_defaults_to_the_exposed_or_published_port(beside: str, port: int) -> None:
    assert [route.port for route in routes("a.example.org", beside)] == [port]


def test_route_port_falls_back_to_the_probe_port() -> None:
    probed = "x-swarmlet: {ingress: a.example.org, readiness: {http: {port: 9000}}}"

    assert a_service(probed).ingress[0].port == 9000
    assert a_service(f"{probed}\nexpose: [3000]").ingress[0].port == 3000


def test_all_route_options_are_parsed() -> None:
    found = policy(
        "{port: 8080, strip_path: true, http: serve, headers: {request: {X-Env: prod, Cookie: ''}, response: "
        f"[Server=]}}, basic_auth: {{ann: '{HASH.replace('$', '$$')}'}}, allow_from: [192.0.2.0/24], max_body: 10M, "
        "timeout: 5m, rate_limit: {requests: 120, per: 1m}, sticky: true}"
    )

    assert found == HttpPolicy(
        strips_path=True,
        plain=PlainHttpMode.SERVE,
        request_headers={"X-Env": "prod", "Cookie": ""},
        response_headers={"Server": ""},
        users={"ann": HASH},
        allow_from=("192.0.2.0/24",),
        body_bytes_max=10 << 20,
        response_timeout_s=300.0,
        rate=RequestRateLimit(requests_per_s=2.0, burst=120),
        is_sticky=True,
    )


def test_redirect_needs_no_port_and_preserves_the_path() -> None:
    service = a_service("x-swarmlet: {ingress: {host: old.example.org, redirect: 'https://new.example.org/'}}")

    assert service.ingress[0].policy == HttpPolicy(redirect="https://new.example.org")
    assert service.template.ingress_ports == ()


@pytest.mark.parametrize(
    ("ingress", "says"),
    [
        ("shop_example", "is not a valid host name, write one like shop.example.com"),
        ("'https://a.example.org/x'", "is more than a host, write a.example.org here"),
        ("{path: /api/*}", "write the plain path: it matches as a prefix"),
        ("{path: api}", "is not a valid URL path, write one like /api"),
        ("{redirect: new.example.org}", "write one like https://shop.example.com"),
        ("{host: a.example.org, redirect: 'https://a.example.org/b'}", "write another host, or 'http: redirect'"),
        ("{redirect: 'https://a.example.org', sticky: true}", "remove one of the two"),
        ("{headers: {request: {'X Y': a}}}", "like X-Env: prod"),
        ('{headers: {response: {X: "a\\r\\nb: c"}}}', "like X-Env: prod"),
        ("{headers: {request: {Upgrade: a}}}", "is a hop-by-hop header"),
        ("{basic_auth: {ann: secret}}", "write what 'htpasswd -nB NAME' prints"),
        ("a.example.org, job: {}", "is a job, which does not serve requests"),
        ("a.example.org, allow_from: [next]", "write addresses there, too, as in 0.0.0.0/0"),
        ("[a.example.org, {host: a.example.org}]", "services.web already serves a.example.org/"),
        ("next.example.org", "services.next already serves next.example.org/"),
    ],
)
def test_invalid_ingress_is_rejected_with_a_fix(ingress: str, says: str) -> None:
    error = parse_error(f"""
        services:
          next: {{image: x, x-swarmlet: {{ingress: next.example.org}}}}
          web:
            image: x
            x-swarmlet: {{ingress: {ingress}}}
    """)

    assert error.key_path.startswith("services.web.x-swarmlet.ingress")
    assert says in error.message
    assert "secret" not in str(error)


def test_several_ports_without_80_require_an_explicit_port() -> None:
    error = parse_error(a_file("x-swarmlet: {ingress: a.example.org}\nexpose: ['3000', '9090']"))

    assert "the service names several ports (3000, 9090), write 'port: …' here" in error.message


def test_ingress_is_rejected_with_network_mode_none() -> None:
    error = parse_error(a_file("x-swarmlet: {ingress: a.example.org}\nnetwork_mode: none"))

    assert "has no network (network_mode: none)" in error.message


def test_ingress_with_host_networking_reserves_the_host_port() -> None:
    service = a_service("x-swarmlet: {ingress: {host: a.example.org, port: 3000}}\nnetwork_mode: host")

    assert service.template.host_ports == (3000,)


def test_certificate_must_name_secrets_and_the_error_does_not_leak_the_key() -> None:
    error = parse_error(a_file("x-swarmlet: {ingress: {certificate: {cert: MIGHAgEA, key: MIGHAgEA}}}"))

    assert "is not a declared secret" in error.message and "MIGHAgEA" not in error.message


def test_grpc_route_has_a_timeout_only_if_it_sets_one() -> None:
    routes = "{protocol: grpc}", "{protocol: grpc, timeout: 60s}", "{protocol: h2c}"

    assert [policy(route).response_timeout_s for route in routes] == [0, 60, 60]


def test_middleware_keys_are_parsed() -> None:
    found = policy(
        "{path: {starts_with: /a/}, protocol: https, timeout: 0s, internal: true, compress: true, middlewares: [sso],"
        " rewrite: {pattern: ^/a(.*), replacement: '/b$${1}'},"
        " redirect_regex: [{pattern: x, replacement: y, permanent: true}]}"
    )

    assert found == HttpPolicy(
        is_string_prefix=True,
        is_https=True,
        response_timeout_s=0,
        is_internal=True,
        compresses=True,
        middlewares=("sso",),
        rewrites=(PathRewrite(pattern="^/a(.*)", replacement="/b${1}"),),
        regex_redirects=(RegexRedirect(pattern="x", replacement="y", is_permanent=True),),
    )


def test_denying_route_opens_no_port() -> None:
    service = a_service("expose: [1, 2]\nx-swarmlet: {ingress: {path: /metrics, deny: true}}")

    assert service.served_routes[0][1].is_denied and service.template.ingress_ports == ()


def test_forward_auth_resolves_its_service_and_opens_its_port() -> None:
    web = "x-swarmlet: {ingress: {forward_auth: {url: 'http://auth:9091/v?a', response_headers: [Remote-User]}}}"
    auth = "  auth: {image: auth, x-swarmlet: {middlewares: {sso: {default: true, forward_auth: 'http://auth'}}}}\n"

    services = parse(a_file(web) + auth).services

    assert services["web"].served_routes[0][1].forward_auth == (
        ForwardAuth(service="shop.auth", port=9091, target="/v?a", response_headers=("Remote-User",)),
    )
    assert services["auth"].middlewares == {
        "sso": SharedMiddleware(is_default=True, forward_auth=(ForwardAuth(service="shop.auth", port=80),))
    }
    assert services["auth"].template.ingress_ports == (80, 9091)


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ("ingress: {forward_auth: 'http://169.254.169.254/'}", "is not a service of this stack"),
        ("middlewares: {a: {forward_auth: 'http://other.auth/'}}", "is not a service of this stack"),
        ("ingress: {forward_auth: 'https://web/'}", "is not the URL of a service"),
        ("ingress: {forward_auth: 'http://web:99999/'}", "is not the URL of a service"),
        ("ingress: {rewrite: {pattern: '(?=a)', replacement: b}}", "is not a usable pattern"),
        ("ingress: {rewrite: {pattern: a, replacement: 'b c'}}", "is not valid in a URL"),
        ("ingress: {middlewares: [a, b, c, d, e, f, g, h, i, j, k]}", "has too many items"),
        ("ingress: {host: a.test, protocol: tls, forward_auth: 'http://web'}", "needs decrypted requests"),
        ("ingress: {backend_tls: {server_name: a}}", "write 'protocol: https'"),
        ("ingress: {protocol: https, backend_tls: {ca: undeclared}}", "has no valid PEM certificate"),
        ("ingress: {protocol: https, backend_tls: {server_name: '*.a'}}", "is not a valid name"),
        ("ingress: {protocol: tls}", "selects the route by its host name"),
        ("ingress: {path: {exact: /a, starts_with: /a}}", "needs either"),
        ("middlewares: {a: {rewrite: {pattern: a, replacement: b}}}", "unknown key"),
        ("middlewares: {'a b': {deny: true}}", "is not a valid middleware name"),
    ],
)
def test_invalid_middleware_settings_are_rejected(keys: str, problem: str) -> None:
    assert problem in str(parse_error(a_file(f"x-swarmlet: {{{keys}}}")))


@pytest.mark.parametrize("section", ["configs", "secrets"])
def test_backend_ca_is_read_from_a_file_without_its_key(section: str) -> None:
    route = "{protocol: https, backend_tls: {ca: own, server_name: web.internal}}"
    text = a_file(f"x-swarmlet: {{ingress: {route}}}", f"{section}: {{own: {{file: ca.pem}}}}")

    parsed = parse(text, contents={"ca.pem": base64.b64encode(PEM).decode()})

    (tls,) = (rule.tls for rule in build_ingress_rules("shop.web", parsed.spec.services["web"]))
    assert b"PRIVATE KEY" in PEM and "PRIVATE KEY" not in tls.ca_pem and "BEGIN CERTIFICATE" in tls.ca_pem
    assert tls == TaskTls(tls.ca_pem, "web.internal", skips_verification=False)
    assert not parsed.encryptable_contents, "the agent must be able to read it"


def test_backend_ca_may_be_inline_but_not_beside_the_opt_out() -> None:
    route = {"protocol": "https", "backend_tls": {"ca": AUTHORITY}}
    assert policy(json.dumps(route)).backend_tls == BackendTls(ca_pem=AUTHORITY)

    route["backend_tls"] = {"ca": AUTHORITY, "insecure_skip_verify": True}
    assert "remove one of the two" in str(parse_error(a_file(f"x-swarmlet: {{ingress: {json.dumps(route)}}}")))
