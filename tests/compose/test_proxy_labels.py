"""Traefik labels from public Compose files become ingress routes, which deny if in doubt."""

from textwrap import indent
from typing import Any

import pytest

from swarmlet.compose import ComposeSource, ParsedStack
from swarmlet.model.service.ingress import (
    BackendTls,
    ForwardAuth,
    HttpPolicy,
    PathRewrite,
    PlainHttpMode,
    RegexRedirect,
    RequestRateLimit,
)
from swarmlet.model.spec import HealthCheck, HttpProbe, ServiceSpec
from tests.compose.compose_builders import a_file, parse, parse_error

HASH = "$2y$10$N9qo8uLOickgx2ZMRZoMyeIjZAgcfl7p92ldGxad68LJZdL17lhWy"
SECURE = PlainHttpMode.REDIRECT


def labelled(labels: str, beside: str = "", rest: str = "") -> tuple[ServiceSpec, list[str]]:
    """Parse a service with `labels`, one `NAME=value` per line, and return its spec and the warnings."""
    if "traefik." in labels and "traefik.enable" not in labels:
        labels = f"{labels.strip()}\ntraefik.enable=true"
    lines = "\n".join(f"- {line.strip()}" for line in labels.strip().splitlines())
    parsed = parse(a_file(f"labels:\n{indent(lines, '  ')}\n{beside}", rest))
    return parsed.services["web"], specific_warnings(parsed)


def specific_warnings(parsed: ParsedStack) -> list[str]:
    return [warning.message for warning in parsed.warnings]


def a_policy(**settings: Any) -> HttpPolicy:
    """Return a policy without a response timeout, like Traefik's."""
    return HttpPolicy(response_timeout_s=0, **settings)


def open_places(spec: ServiceSpec) -> list[str]:
    return [route.host + route.path for route, policy in spec.served_routes if not policy.is_denied]


def places(spec: ServiceSpec) -> list[tuple[str, str, int]]:
    return [(route.host, route.path, route.port) for route in spec.ingress]


def the_policy(labels: str) -> HttpPolicy:
    spec, warnings = labelled(labels)
    assert warnings == []
    (route,) = spec.ingress
    assert route.policy is not None and route.policy.is_string_prefix
    return route.policy.model_copy(update={"is_string_prefix": False})


def test_traefik_host_tls_and_port_labels_become_a_route() -> None:
    spec, warnings = labelled("""
        traefik.enable=true
        traefik.docker.network=proxy
        traefik.http.routers.notes.rule=Host(`notes.example.org`)
        traefik.http.routers.notes.entrypoints=websecure
        traefik.http.routers.notes.tls.certresolver=le
        traefik.http.services.notes.loadbalancer.server.port=3000
    """)

    assert (places(spec), warnings) == ([("notes.example.org", "/", 3000)], [])
    assert spec.ingress[0].policy == a_policy(plain=SECURE)
    assert spec.template.ingress_ports == (3000,)


def test_https_redirect_router_is_merged_into_the_tls_router() -> None:
    spec, warnings = labelled("""
        traefik.http.routers.app-http.rule=Host(`app.example.org`)
        traefik.http.routers.app-http.entrypoints=http
        traefik.http.routers.app-http.middlewares=https-redirect
        traefik.http.routers.app-https.rule=Host(`app.example.org`)
        traefik.http.routers.app-https.entrypoints=https
        traefik.http.routers.app-https.tls=true
        traefik.http.services.app.loadbalancer.server.port=8000
    """)

    assert (places(spec), warnings) == ([("app.example.org", "/", 8000)], [])
    assert spec.ingress[0].policy == a_policy(plain=SECURE)


@pytest.mark.parametrize(
    ("also", "plain"),
    [
        ("", PlainHttpMode.AUTO),
        ("entryPoints=web", PlainHttpMode.AUTO),
        ("entrypoints=web,websecure", PlainHttpMode.AUTO),
        ("entrypoints=https", PlainHttpMode.REDIRECT),
        ("tls=true", PlainHttpMode.REDIRECT),
    ],
)
def test_tls_router_redirects_plain_http_to_https(also: str, plain: PlainHttpMode) -> None:
    """Without TLS on the router the mode stays automatic, because Traefik itself may redirect."""
    more = f"traefik.http.routers.a.{also}" if also else ""

    spec, _ = labelled(f"traefik.http.routers.a.rule=Host(`a.example.org`)\n{more or 'x=y'}")

    assert spec.ingress[0].policy == a_policy(plain=plain)


@pytest.mark.parametrize(
    ("rule", "found"),
    [
        ("Host(`a.org`) || Host(`www.a.org`)", ["a.org/", "www.a.org/"]),
        ("Host(`a.org`, `b.org`) && PathPrefix(`/api/`)", ["a.org/api/", "b.org/api/"]),
        (
            "(Host(`A.org`)||Host(`b.org`)) && (PathPrefix(`/x`) || Path(`/y`))",
            ["a.org/x", "a.org/y", "b.org/x", "b.org/y"],
        ),
        ("PathPrefix(`/v1`) && PathPrefix(`/v1/realtime`)", ["/v1/realtime"]),
        ('Host("a.org") && Path("/")', ["a.org/"]),
        ("HostRegexp(`{any:.+}`)", ["/"]),
        ("HostRegexp(`{sub:[^.]+}.a.org`) || HostRegexp(`^.+\\.b\\.org$$`)", ["*.a.org/", "*.b.org/"]),
    ],
)
def test_host_and_path_rules_become_routes(rule: str, found: list[str]) -> None:
    spec, warnings = labelled(f"traefik.http.routers.a.rule={rule}", "expose: [80]")

    assert ([route.host + route.path for route in spec.ingress], warnings) == (found, [])


@pytest.mark.parametrize(
    ("rule", "says"),
    [
        ("Host(`a.org`) && !PathPrefix(`/v1`)", "negation in a rule is not supported"),
        ("HostRegexp(`^(a|b)\\.org`)", "cannot match exactly the hosts"),
        ("HostRegexp(`^[a-z]+\\.a\\.org$$`)", "cannot match exactly the hosts"),
        ("Host(`a.org`) && Headers(`X`, `y`)", "'Headers' in a rule is not supported"),
        ("Host(``)", "is not a valid host name (a variable that is not set?)"),
        ("Host(`a.org`) && Host(`b.org`)", "no request matches"),
        ("Host(`a.org`", "can't be read at its end"),
        ("Path(`/{id:[0-9]+}`)", "'/{id:[0-9]+}' is not a plain path"),
        ("(" * 30 + "Host(`a.org`)" + ")" * 30, "too many nested brackets"),
        (
            " && ".join(["(Host(`a.org`) || Host(`b.org`))"] * 1 + ["(Path(`/a`) || PathPrefix(`/`))"] * 12),
            "more than 500",
        ),
    ],
)
def test_unsupported_rule_opens_no_route_and_warns(rule: str, says: str) -> None:
    spec, (warning,) = labelled(f"traefik.http.routers.a.rule={rule}")

    assert open_places(spec) == []
    assert "Traefik's router 'a'" in warning and says in warning


def with_middleware(*options: str, rule: str = "Host(`a.example.org`) && PathPrefix(`/api`)") -> str:
    lines = [f"traefik.http.middlewares.m.{option}" for option in options]
    router = [f"traefik.http.routers.a.{label}" for label in (f"rule={rule}", "middlewares=m@docker")]
    return "\n".join([*router, "traefik.http.services.a.loadbalancer.server.port=80", *lines])


@pytest.mark.parametrize(
    ("options", "policy"),
    [
        (["stripprefix.prefixes=/api"], a_policy(strips_path=True)),
        (["redirectScheme.scheme=https", "redirectscheme.permanent=true"], a_policy(plain=SECURE)),
        ([f"basicauth.users=ann:{HASH.replace('$', '$$')}"], a_policy(users={"ann": HASH})),
        (["ipallowlist.sourcerange=10.0.0.0/8, 192.0.2.7"], a_policy(allow_from=("10.0.0.0/8", "192.0.2.7/32"))),
        (["ipwhitelist.sourcerange=10.0.0.1/8"], a_policy(allow_from=("10.0.0.0/8",))),
        (
            ["ratelimit.average=100", "ratelimit.burst=50", "ratelimit.period=10s"],
            a_policy(rate=RequestRateLimit(requests_per_s=10, burst=50)),
        ),
        (["stripprefix.prefixes=/api/v1"], a_policy(rewrites=[PathRewrite(pattern="^(?:/api/v1)", replacement="")])),
        (["addprefix.prefix=/x"], a_policy(rewrites=[PathRewrite(pattern="^/", replacement="/x/")])),
        (["replacepath.path=/x"], a_policy(rewrites=[PathRewrite(pattern="^.*", replacement="/x")])),
        (
            ["redirectregex.regex=^https?://www.(.*)", "redirectregex.replacement=https://$$1"],
            a_policy(regex_redirects=[RegexRedirect(pattern="^https?://www.(.*)", replacement="https://$1")]),
        ),
        (["compress=true"], a_policy(compresses=True)),
        (
            ["forwardauth.address=http://web:9091/verify", "forwardauth.authResponseHeaders=Remote-User"],
            a_policy(
                forward_auth=[
                    ForwardAuth(service="shop.web", port=9091, target="/verify", response_headers=("Remote-User",))
                ]
            ),
        ),
        (["buffering.maxRequestBodyBytes=1000"], a_policy(body_bytes_max=1000)),
        (
            ["headers.customrequestheaders.X-Env=prod", "headers.framedeny=true", "headers.stsSeconds=60"],
            a_policy(
                request_headers={"X-Env": "prod"},
                response_headers={"X-Frame-Options": "DENY", "Strict-Transport-Security": "max-age=60"},
            ),
        ),
    ],
)
def test_common_middlewares_become_route_policies(options: list[str], policy: HttpPolicy) -> None:
    assert the_policy(with_middleware(*options)) == policy


@pytest.mark.parametrize(
    "option",
    [
        "forwardauth.address=http://sso:9091",
        "digestauth.users=a:b:c",
        "plugin.gate.x=y",
        "basicauth.users=ann:$$apr1$$abc$$def",
        "basicauth.usersfile=/users",
        "ipallowlist.ipstrategy.depth=1",
        "ipallowlist.sourcerange=,",
        "headers.allowedhosts=b.example.org",
        "ratelimit.sourcecriterion.requesthost=true",
        "redirectregex.regex=(",
        "redirectscheme.scheme=http",
        "headers.customresponseheaders.Upgrade=x",
    ],
)
def test_unsupported_middleware_that_may_restrict_access_fails_closed(option: str) -> None:
    spec, (warning,) = labelled(with_middleware(option))

    assert open_places(spec) == []
    assert "are denied because of Traefik's router 'a': " in warning


def test_cosmetic_middleware_is_ignored_with_a_warning() -> None:
    spec, warnings = labelled("""
        traefik.http.routers.a.rule=Host(`a.example.org`)
        traefik.http.routers.a.middlewares=small,open
        traefik.http.services.a.loadbalancer.server.port=80
        traefik.http.middlewares.small.retry.attempts=2
        traefik.http.middlewares.open.headers.accesscontrolalloworiginlist=*
        traefik.http.middlewares.open.headers.customresponseheaders.X-Robots-Tag=none
    """)

    assert spec.ingress[0].policy == a_policy(response_headers={"X-Robots-Tag": "none"})
    small, cors = warnings
    assert "runs without its middleware 'small'" in small and "without the CORS options of 'open'" in cors


def test_two_allowlists_are_not_merged_into_a_broader_one() -> None:
    spec, (warning,) = labelled("""
        traefik.http.routers.a.rule=Host(`a.example.org`)
        traefik.http.routers.a.middlewares=one,other
        traefik.http.middlewares.one.ipallowlist.sourcerange=10.0.0.0/8
        traefik.http.middlewares.other.ipallowlist.sourcerange=10.1.0.0/16
    """)

    assert open_places(spec) == []
    assert "write one that combines both" in warning


@pytest.mark.parametrize("name", ["sso@file", "www-redirect@file", "authelia@docker"])
def test_middleware_from_elsewhere_must_be_a_shared_middleware(name: str) -> None:
    spec, (warning,) = labelled(f"""
        traefik.http.routers.a.rule=Host(`a.example.org`)
        traefik.http.routers.a.middlewares={name}
        traefik.http.services.a.loadbalancer.server.port=80
    """)

    assert spec.ingress[0].policy == a_policy(middlewares=(name.partition("@")[0],))
    assert "denies all requests unless a stack defines" in warning


def test_other_router_cannot_bypass_an_unsupported_guarded_router() -> None:
    """Traefik's static configuration may redirect HTTP to HTTPS unseen, and `/` includes `/admin`."""
    for other in ("Host(`a.example.org`)", "Host(`a.example.org`) && PathPrefix(`/admin`)"):
        spec, (warning,) = labelled(f"""
            traefik.http.routers.plain.rule=Host(`a.example.org`)
            traefik.http.routers.plain.entrypoints=web
            traefik.http.routers.guarded.rule={other}
            traefik.http.routers.guarded.entrypoints=websecure
            traefik.http.routers.guarded.middlewares=gate
            traefik.http.middlewares.gate.plugin.gate.x=y
            traefik.http.services.a.loadbalancer.server.port=80
        """)

        assert spec.served_routes[-1][1].is_denied
        assert open_places(spec) == (["a.example.org/"] if "admin" in other else [])
        assert "are denied because of Traefik's router 'guarded'" in warning


def test_router_on_a_possibly_private_entrypoint_denies() -> None:
    spec, (warning,) = labelled("""
        traefik.http.routers.a.rule=Host(`a.example.org`)
        traefik.http.routers.a.entrypoints=websecure
        traefik.http.routers.b.rule=Host(`b.example.org`)
        traefik.http.routers.b.entrypoints=internal-https
        traefik.http.services.a.loadbalancer.server.port=80
    """)

    assert open_places(spec) == ["a.example.org/"]
    assert warning == (
        "requests for b.example.org/ are denied because of Traefik's router 'b': it is only on 'internal-https', "
        "which may not be public; write 'x-swarmlet: ingress' to define the routes"
    )


def test_middleware_chain_can_be_declared_on_another_service() -> None:
    others = """
        traefik:
          image: busybox
          profiles: [never]
          labels:
            traefik.http.middlewares.all.chain.middlewares: strict,small@docker
            traefik.http.middlewares.strict.headers.contentTypeNosniff: true
            traefik.http.middlewares.small.buffering.maxRequestBodyBytes: 9
    """
    parsed = parse(f"""
        services:{indent(others, "  ")}
          web:
            image: x
            labels:
              traefik.http.routers.a.rule: Host(`a.example.org`)
              traefik.http.routers.a.middlewares: all
              traefik.enable: true
              traefik.http.services.a.loadbalancer.server.port: 80
    """)

    assert parsed.services["web"].ingress[0].policy == a_policy(
        response_headers={"X-Content-Type-Options": "nosniff"}, body_bytes_max=9
    )


def test_each_router_targets_the_traefik_service_it_names() -> None:
    spec, warnings = labelled("""
        traefik.http.routers.ui.rule=Host(`a.example.org`)
        traefik.http.routers.ui.service=ui@docker
        traefik.http.routers.s3.rule=Host(`s3.example.org`)
        traefik.http.routers.s3.service=s3
        traefik.http.routers.dash.rule=Host(`d.example.org`)
        traefik.http.routers.dash.service=api@internal
        traefik.http.services.ui.loadbalancer.server.port=9001
        traefik.http.services.s3.loadbalancer.server.port=9000
        traefik.http.services.s3.loadbalancer.sticky.cookie=true
    """)

    assert places(spec)[:2] == [("a.example.org", "/", 9001), ("s3.example.org", "/", 9000)]
    assert "d.example.org/" not in open_places(spec)
    assert spec.ingress[1].policy == a_policy(is_sticky=True)
    assert ["its service 'api@internal' is not defined" in warning for warning in warnings] == [True]


@pytest.mark.parametrize("scheme", ["http", "h2c", "https"])
def test_backend_scheme_is_translated(scheme: str) -> None:
    spec, warnings = labelled(f"""
        traefik.http.routers.a.rule=Host(`a.org`)
        traefik.http.services.a.loadbalancer.server.port=80
        traefik.http.services.a.loadbalancer.server.scheme={scheme}
    """)

    assert spec.ingress[0].policy == a_policy(is_http2=scheme == "h2c", is_https=scheme == "https")
    assert ["a CA that the nodes trust" in warning for warning in warnings] == [True] * (scheme == "https")


@pytest.mark.parametrize(
    ("setting", "transport", "skips"),
    [
        ("command: [--serversTransport.insecureSkipVerify=true]", "", True),
        ("command: [--serversTransport.insecureSkipVerify, --api]", "", True),
        ("environment: {TRAEFIK_SERVERSTRANSPORT_INSECURESKIPVERIFY: 'true'}", "", True),
        ("command: [--serversTransport.insecureSkipVerify=false]", "", False),
        ("command: [--serversTransport.insecureSkipVerify=]", "", False),
        ("command: [--serversTransport.insecureSkipVerify=true]", "strict@file", False),
    ],
)
def test_default_transport_of_traefik_may_skip_verification(setting: str, transport: str, skips: bool) -> None:
    service = "traefik.http.services.a.loadbalancer"
    labels = f"traefik.http.routers.a.rule=Host(`a.org`)\n{service}.server.scheme=https\n{service}.server.port=443"
    if transport:
        labels += f"\n{service}.serverstransport={transport}"
    lines = ", ".join(f"'{line}'" for line in ("traefik.enable=true", *labels.splitlines()))

    text = a_file(f"labels: [{lines}]") + f"  traefik:\n    image: traefik\n    {setting}"

    parsed = parse(text, overrides=(ComposeSource("override.yaml", "services: {traefik: !reset null}"),))

    expected = BackendTls(skips_verification=True) if skips else None
    assert parsed.services["web"].ingress[0].policy == a_policy(is_https=True, backend_tls=expected)


def test_auth_cookies_label_passes_cookies_to_the_client() -> None:
    policy = the_policy(
        with_middleware("forwardauth.address=http://web:80/")
        + "\ntraefik.http.middlewares.m.forwardauth.addAuthCookiesToResponse=session"
    )

    assert policy.forward_auth[0].response_headers == ("Set-Cookie",)


def test_health_check_labels_become_a_readiness_probe() -> None:
    spec, warnings = labelled("""
        traefik.http.routers.a.rule=Host(`a.example.org`)
        traefik.http.services.a.loadbalancer.server.port=80
        traefik.http.services.a.loadbalancer.healthcheck.path=/health
        traefik.http.services.a.loadbalancer.healthcheck.interval=2s
    """)

    probe = HttpProbe(port=80, path="/health")
    assert (spec.template.readiness, warnings) == (HealthCheck(probe=probe, interval_s=2, timeout_s=5, retries=1), [])


@pytest.mark.parametrize(
    ("label", "says"),
    [
        ("http.services.a.loadbalancer.passhostheader=false", "despite 'passhostheader'"),
        ("http.services.a.loadbalancer.serverstransport=own-ca@file", "root CAs"),
        ("http.services.a.loadbalancer.healthcheck.mode=grpc", "runs without its health check"),
        ("tcp.routers.ssh.rule=HostSNI(`*`)", "publish the port by 'ports'"),
        ("udp.routers.dns.entrypoints=dns", "publish the port by 'ports'"),
    ],
)
def test_label_without_effect_beside_a_router_warns(label: str, says: str) -> None:
    spec, (warning,) = labelled(f"traefik.http.routers.a.rule=Host(`a.org`)\ntraefik.{label}", "expose: [80]")

    assert open_places(spec) == ["a.org/"] and says in warning


@pytest.mark.parametrize(("also", "is_open"), [("priority=1", False), ("middlewares=lan", False), ("tls=true", True)])
def test_tls_passthrough_router_is_translated_unless_it_has_other_options(also: str, is_open: bool) -> None:
    spec, _ = labelled(f"""
        traefik.tcp.routers.a.rule=HostSNI(`a.org`)
        traefik.tcp.routers.a.tls.passthrough=true
        traefik.tcp.routers.a.{also}
        traefik.tcp.services.a.loadbalancer.server.port=8200
    """)

    assert spec.ingress[0].policy == (
        a_policy(is_passthrough=True, plain=SECURE) if is_open else HttpPolicy(is_denied=True)
    )


@pytest.mark.parametrize(
    ("setting", "policy"),
    [
        ("command: [--entryPoints.web.http.middlewares=sso@file]", a_policy(middlewares=("sso",))),
        ("command: --entrypoints.web.http.middlewares sso@docker --api", a_policy(middlewares=("sso",))),
        ("environment: {TRAEFIK_ENTRYPOINTS_WEB_HTTP_MIDDLEWARES: 'a, b'}", a_policy(middlewares=("a", "b"))),
        ("command: [--entrypoints.web.http.tls.options=mtls@file]", HttpPolicy(is_denied=True)),
        ("command: ['--entrypoints.web.address=10.0.0.1:80']", HttpPolicy(is_denied=True)),
        ("command: ['--entrypoints.web.address=:80', --entrypoints.lan.http.middlewares=x]", a_policy()),
    ],
)
def test_entry_point_restrictions_of_a_removed_traefik_still_apply(setting: str, policy: HttpPolicy) -> None:
    labels = (
        "{traefik.enable: 'true', traefik.http.routers.a.rule: Host(`a.org`), traefik.http.routers.a.entrypoints: web}"
    )
    text = a_file(f"labels: {labels}") + f"  traefik:\n    image: traefik\n    {setting}"

    parsed = parse(text, overrides=(ComposeSource("override.yaml", "services: {traefik: !reset null}"),))

    assert parsed.services["web"].ingress[0].policy == policy


@pytest.mark.parametrize(
    ("labels", "says"),
    [
        ("traefik.enable=yes", "write the label 'traefik.enable=true'"),
        ("traefik.http.routers.a.service=noop@internal", "'noop@internal' is not defined"),
        ("traefik.http.routers.a.tls.options=mtls@file", "'a.tls.options'"),
        ("traefik.http.routers.a.middlewares=strip,moved", "follows a middleware that edits the request"),
        ("traefik.http.routers.a.entrypoints=web\ntraefik.http.routers.a.middlewares=moved", "redirects plain HTTP"),
        (
            "traefik.http.routers.b.rule=Host(`a.org`)\ntraefik.http.routers.b.entrypoints=web-external\n"
            "traefik.http.routers.b.middlewares=moved\ntraefik.http.routers.a.entrypoints=web",
            "gives the same requests other restrictions",
        ),
    ],
)
def test_router_that_may_be_closed_in_traefik_denies(labels: str, says: str) -> None:
    spec, (warning,) = labelled(f"""
        traefik.http.routers.a.rule=Host(`a.org`)
        traefik.http.middlewares.strip.stripprefix.prefixes=/x
        traefik.http.middlewares.moved.redirectregex.regex=^http://a.org/admin
        {labels}
    """)

    assert [policy.is_denied for _, policy in spec.served_routes] == [True] and says in warning


def test_router_with_a_higher_priority_wins_over_a_more_specific_one() -> None:
    spec, _ = labelled("""
        traefik.http.routers.a.rule=Host(`a.org`) || (Host(`a.org`) && Path(`/admin/x`))
        traefik.http.routers.admin.rule=PathPrefix(`/admin`)
        traefik.http.routers.admin.priority=1000
        traefik.http.routers.admin.middlewares=sso@file
    """)

    guarded = [route.host + route.path for route, policy in spec.served_routes if policy.middlewares]
    assert guarded == ["a.org/admin", "a.org/admin/x", "/admin"]


def test_unsupported_rule_that_only_opens_the_same_service_is_left_out() -> None:
    spec, warnings = labelled(
        """
        traefik.http.routers.a.rule=Host(`a.org`)
        traefik.http.routers.a.middlewares=lan
        traefik.http.routers.key.rule=Host(`a.org`) && Header(`X-Key`, `1`)
        traefik.http.middlewares.lan.ipallowlist.sourcerange=10.0.0.0/8
    """,
        "expose: [80]",
    )

    assert spec.ingress[0].policy == a_policy(allow_from=("10.0.0.0/8",))
    assert warnings == ["Traefik's router 'key' has no effect: 'Header' in a rule is not supported"]


def test_unknown_backend_port_defaults_to_80_and_is_not_awaited() -> None:
    spec, (warning,) = labelled("traefik.http.routers.a.rule=Host(`a.example.org`)")

    assert (places(spec), spec.template.ingress_ports) == ([("a.example.org", "/", 80)], ())
    assert "write 'expose: [\"8080\"]'" in warning


@pytest.mark.parametrize(
    ("labels", "says"),
    [
        ("traefik.enable=true", "its labels have no Traefik 2 or 3 rule"),
        ("traefik.frontend.rule=Host:a.example.org", "its labels have no Traefik 2 or 3 rule"),
        ("traefik.tcp.routers.a.rule=HostSNI(`*`)", "publish the port by 'ports'"),
        ("traefik.http.routers.a.entrypoints=web", "it has no rule"),
    ],
)
def test_labels_without_a_rule_warn(labels: str, says: str) -> None:
    spec, (warning,) = labelled(labels)

    assert spec.ingress == ()
    assert says in warning


def test_swarm_deploy_labels_are_translated_too() -> None:
    parsed = parse(
        a_file("""
            deploy:
              labels:
                traefik.enable: "true"
                traefik.http.routers.a.rule: Host(`a.example.org`)
                traefik.http.services.a.loadbalancer.server.port: 80
        """)
    )

    assert places(parsed.services["web"]) == [("a.example.org", "/", 80)]
    assert parsed.warnings == ()


def test_labels_are_ignored_when_disabled_or_ingress_is_explicit() -> None:
    rule = "traefik.http.routers.a.rule=Host(`a.example.org`)"

    spec, warnings = labelled(f"{rule}\ntraefik.enable=false")
    assert (places(spec), warnings) == ([], [])
    spec, warnings = labelled(rule, "x-swarmlet: {ingress: b.example.org}")
    assert (places(spec), warnings) == ([("b.example.org", "/", 80)], [])


PROXY = "ports: ['80:80', '443:443']"


@pytest.mark.parametrize("proxy", ["image: x\n    " + PROXY, "image: docker.io/library/traefik:v3.3"])
def test_labels_are_left_to_a_proxy_in_the_same_stack(proxy: str) -> None:
    parsed = parse(f"""
services:
  edge:
    {proxy}
  web:
    image: x
    labels: ["traefik.http.routers.a.rule=Host(`a.example.org`)"]
""")

    assert parsed.services["web"].ingress == ()
    (warning,) = parsed.warnings
    assert "are left to edge, which publishes the HTTP ports: without it, every node serves ingress" in warning.message


def test_labels_are_left_to_a_proxy_in_another_stack() -> None:
    text = a_file("labels: [traefik.enable=true, 'traefik.http.routers.a.rule=Host(`a.example.org`)']")

    assert parse(text).services["web"].ingress
    assert "are left to edge.traefik" in parse(text, proxy="edge.traefik").warnings[0].message


def test_second_service_with_the_same_route_gets_a_warning_and_no_route() -> None:
    labels = "[traefik.enable=true, 'traefik.http.routers.a.rule=PathPrefix(`/`)',"
    labels += " 'traefik.http.services.a.loadbalancer.server.port=80']"

    parsed = parse(f"services: {{a: {{image: x, labels: {labels}}}, b: {{image: x, labels: {labels}}}}}")

    assert [bool(parsed.services[name].ingress) for name in "ab"] == [True, False]
    assert "services.a already serves any host/, write another" in specific_warnings(parsed)[0]


# Caddy


@pytest.mark.parametrize("place", ["labels: [%s]", "deploy: {labels: [%s]}", "label_file: web.labels # %s"])
@pytest.mark.parametrize(
    "name", ["caddy", "caddy_0", "caddy.basicauth.ann", "caddy_12.forward_auth", "caddy.handle.0_abort"]
)
def test_caddy_label_is_refused_with_the_alternative(place: str, name: str) -> None:
    error = parse_error(a_file(place % f"'{name}=secret'"), files={"web.labels": f"{name}=secret"}, proxy="")

    assert str(error).startswith("compose.yaml:4")
    assert "Caddy labels are not supported. Replace them with routes in 'x-swarmlet: ingress'" in str(error)
    assert "secret" not in str(error)


@pytest.mark.parametrize(
    "keys",
    [
        "labels: [caddy.basicauth.ann=secret]\nx-swarmlet: {ingress: [{host: a.org}]}",
        "labels: [caddy.basicauth.ann=secret, traefik.enable=true, 'traefik.http.routers.a.rule=Host(`a.org`)']",
        "labels: ['caddy.@outside.not=remote_ip 10.0.0.0/8', traefik.enable=false]",
    ],
)
def test_other_routes_do_not_hide_a_caddy_label(keys: str) -> None:
    assert "Caddy labels are not supported" in str(parse_error(a_file(keys), proxy=""))


def test_caddy_labels_are_left_to_the_users_own_proxy() -> None:
    text = a_file("labels: [caddy=a.org]")
    in_same_stack = parse(f"{text}  edge: {{image: lucaslorentz/caddy-docker-proxy}}", proxy="")
    in_other_stack = parse(text, proxy="edge.caddy")

    for parsed in (in_same_stack, in_other_stack):
        (warning,) = parsed.warnings
        assert warning.message.startswith("labels for Caddy are left to edge")
        assert parsed.services["web"].ingress == ()


def test_caddy_label_is_a_warning_while_the_other_stacks_are_unknown() -> None:
    (warning,) = parse(a_file("labels: [caddy=a.org]")).warnings

    assert warning.message.endswith("A deploy is refused unless your own proxy publishes port 80 or 443")


def test_label_that_only_starts_like_caddys_is_accepted() -> None:
    assert parse(a_file("labels: [caddyshack=1]"), proxy="").warnings == ()
