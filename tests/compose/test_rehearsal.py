"""The key `x-swarmlet.rehearsal`."""

import pytest

from swarmlet.compose.rendering import render_stack
from swarmlet.model.rehearsals import RehearsalOverrides
from tests.compose.compose_builders import a_file, a_service, parse, parse_error

ENVIRONMENT = "environment: {URL: production, MODE: fast}\n"


def declare(keys: str) -> str:
    return a_file(f"{ENVIRONMENT}x-swarmlet: {{rehearsal: {{{keys}}}}}")


@pytest.mark.parametrize("environment", ["{URL: branch}", "[URL=branch]"])
def test_overrides_change_only_the_rehearsal(environment: str) -> None:
    parsed = parse(declare(f"outbound: true, environment: {environment}"))

    rehearsed = parsed.rehearsal_overrides["web"].apply(parsed.services["web"])

    assert parsed.services["web"] == a_service(ENVIRONMENT)
    assert rehearsed.template.environment == {"URL": "branch", "MODE": "fast"}
    assert not rehearsed.isolated


def test_variables_alone_give_no_network() -> None:
    parsed = parse(declare("environment: {URL: branch}"))

    assert parsed.rehearsal_overrides["web"].apply(parsed.services["web"]).isolated


def test_service_gets_no_network_that_it_lacks_in_production() -> None:
    spec = a_service().model_copy(update={"isolated": True})

    assert RehearsalOverrides(has_outbound=True).apply(spec).isolated


@pytest.mark.parametrize("environment", ["{URL: ''}", "[URL]", "{URL: '${BRANCH:-}'}"])
def test_empty_variable_is_refused(environment: str) -> None:
    message = parse_error(declare(f"environment: {environment}")).message

    assert message.startswith("the variable BRANCH is empty" if "BRANCH" in environment else "has no value")


@pytest.mark.parametrize("reveal", [True, False])
def test_rendering_hides_a_password(reveal: bool) -> None:
    parsed = parse(declare("environment: {DB_PASSWORD: correct-horse}"))

    assert ("correct-horse" in render_stack(parsed, reveal=reveal)) == reveal
