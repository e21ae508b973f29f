"""The resolved file that `config` prints gives the same stack, and hides credentials."""

import json

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from swarmlet.compose import ComposeInputs, ComposeSource, ParsedStack, check_stack, parse_stack
from swarmlet.compose.rendering import is_reproduced_by_rendering, render_stack
from tests.compose.compose_builders import a_file, a_project_without_content, compose_inputs, parse
from tests.compose.compose_generators import KINDS, generate, project_files, project_inputs
from tests.compose.test_real_stacks import FOLDER, STACKS, VARIABLES
from tests.tiers import scaled


def deploy_output(parsed: ParsedStack, inputs: ComposeInputs) -> ParsedStack:
    """Parse the rendered file without variables, env files, other Compose files or profiles."""
    source = ComposeSource("resolved.yaml", render_stack(parsed, reveal=True))
    return parse_stack("shop", ComposeInputs((source,), contents=inputs.contents, **a_project_without_content()))


@settings(max_examples=scaled(200), deadline=None)
@given(st.sampled_from(sorted(KINDS)), st.integers(0, 10**6))
def test_deploying_the_output_gives_the_same_specs(kind: str, number: int) -> None:
    inputs = project_inputs(project_files([generate(kind, number)]))
    parsed = check_stack("shop", inputs)
    assume(not parsed.errors)

    again = deploy_output(parsed, inputs)

    assert (again.spec, again.builds) == (parse_stack("shop", inputs).spec, parsed.builds)


TEXTS = st.text(st.sampled_from("$ {}\n\r\t:#'\"\\-~01.ey\x85\u2028é") | st.characters(min_codepoint=1, codec="utf-8"))


@settings(max_examples=scaled(150), deadline=None)
@given(TEXTS)
def test_any_text_survives(text: str) -> None:
    inputs = compose_inputs(a_file("environment: [A]\ncommand: [$A]"), {"A": text})

    template = deploy_output(parse_stack("shop", inputs), inputs).services["web"].template

    assert (template.environment, template.command) == ({"A": text}, (text,))


def test_real_stacks_are_reproduced() -> None:
    for path in STACKS:
        inputs = compose_inputs(path.read_text(), VARIABLES, folder=FOLDER, **a_project_without_content())

        assert is_reproduced_by_rendering(check_stack("stack", inputs), inputs), path.name


def test_route_that_depends_on_a_left_out_service_is_not_reproduced() -> None:
    router = {"traefik.http.routers.a.rule": "Host(`a.test`)", "traefik.http.routers.a.middlewares": "office"}
    middleware = {"traefik.http.middlewares.office.ipallowlist.sourcerange": "10.0.0.0/8"}
    web = {"image": "x", "expose": [80], "labels": router | {"traefik.enable": "true"}}
    other = {"image": "x", "profiles": ["other"], "labels": middleware}
    inputs = compose_inputs(json.dumps({"services": {"web": web, "other": other}}))

    assert not is_reproduced_by_rendering(parse_stack("shop", inputs), inputs)


HASH = "$$2b$$04$$" + "hunter2".ljust(53, "e")


@pytest.mark.parametrize(
    "text",
    [
        a_file("environment: {DB_PASSWORD: hunter2}"),
        a_file("environment: [URL=postgres://app:hunter2@db/app]"),
        a_file("env_file: a.env"),
        a_file("command: serve --key ${TOKEN}"),
        a_file("command: [serve, --password=hunter2]"),
        a_file("labels: {traefik.http.middlewares.a.basicauth.users: 'me:hunter2'}"),
        a_file("build: {args: [NPM_TOKEN=hunter2]}"),
        a_file(f"x-swarmlet: {{ingress: [{{host: a.test, port: 80, basic_auth: {{me: '{HASH}'}}}}]}}"),
        a_file("configs: [c]", "configs: {c: {content: 'key $TOKEN'}}"),
        a_file(rest="volumes: {v: {driver_opts: {type: cifs, device: //a/b, o: 'user=a,password=hunter2'}}}"),
        "include: [lib/a.yaml]",
    ],
)
def test_credentials_are_hidden_and_the_output_cannot_be_deployed(text: str) -> None:
    files = {"a.env": "A=x$TOKEN", "lib/a.yaml": a_file("command: [$SECRET]"), "lib/.env": "SECRET=hunter2"}
    parsed = parse(text, {"TOKEN": "hunter2"}, files)

    hidden = render_stack(parsed, reveal=False)

    assert "hunter2" not in hidden
    assert "hunter2" in render_stack(parsed, reveal=True)
    assert "use --reveal" in str(check_stack("shop", compose_inputs(hidden)).errors)


@pytest.mark.parametrize("value", ["hunter2", "Xk29-ssl0c8Lq"])
@pytest.mark.parametrize(
    "text",
    [
        a_file("environment: {HOOK: 'https://hooks.example/${ANY}'}"),
        a_file("environment: [ANY]"),
        a_file("env_file: a.env"),
        a_file("command: [redis-server, -a, $ANY]"),
        a_file("entrypoint: run $ANY"),
        a_file("healthcheck: {test: 'ping $ANY'}"),
        a_file("labels: {note: $ANY}"),
        a_file("build: {args: [NOTE=$ANY]}"),
        a_file("configs: [c]", "configs: {c: {content: 'use $ANY'}}"),
    ],
)
def test_values_from_outside_the_compose_file_are_hidden_whatever_their_name(text: str, value: str) -> None:
    parsed = parse(text, {"ANY": value}, {"a.env": f"STRIPE_SK={value}"})

    assert value not in render_stack(parsed, reveal=False)
    assert value in render_stack(parsed, reveal=True)


def test_literals_and_structure_are_shown() -> None:
    keys = "environment: {MODE: production}\nports: ['${BIND}:80:80']\nhostname: $HOST"
    parsed = parse(a_file(keys), {"BIND": "127.0.0.1", "HOST": "shop-front"})

    assert render_stack(parsed, reveal=False) == render_stack(parsed, reveal=True)


def test_a_key_that_is_the_user_of_a_url_is_hidden() -> None:
    parsed = parse(a_file("environment: [DSN=https://hunter2@sentry.example/1]"))

    assert "hunter2" not in render_stack(parsed, reveal=False)


def test_contents_of_secrets_are_never_printed() -> None:
    parsed = parse(a_file("secrets: [s]", "secrets: {s: {environment: VALUE}}"), {"VALUE": "hunter2"})

    assert render_stack(parsed, reveal=True) == render_stack(parsed, reveal=False)
    assert "hunter2" not in render_stack(parsed, reveal=True)
