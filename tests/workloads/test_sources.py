"""A revision's source shows no credential unless it is asked to."""

import pytest

from swarmlet.compose import ComposeInputs, ComposeSource, parse_stack
from swarmlet.workloads.encryption.sources import describe_source


@pytest.mark.parametrize(
    "keys",
    [
        "environment: {DB_PASSWORD: hunter22}",
        "environment: [API_TOKEN=hunter22]",
        "environment:\n      SECRET: two words hunter22",
        "environment:\n      PRIVATE_KEY: |\n        first line\n        hunter22",
        "environment: {URL: 'postgres://ada:hunter22@db/shop'}",
        "environment: {DSN: 'https://hunter22@sentry.example/1'}",
        "environment: {URL: 'postgres://ada:a/b@hunter22@db/shop'}",
        "environment: {PASSWORD: '${LOGIN}'}",
        "environment: {PASSWORD: '${UNSET:-hunter22}'}",
        "command: redis-server --requirepass hunter22",
        'command: ["sh", "-c", "PGPASSWORD=hunter22 psql"]',
        'command: [mysqld, "--password", "hunter22"]',
        "configs: [c]\nconfigs:\n  c:\n    content: |\n      a line\n      hunter22",
        "configs: [c]\nconfigs: {c: {content: hunter22}}",
        "configs: [c]\nconfigs:\n  c:\n    content: >\n      a line\n\n      hunter22 ${LOGIN}",
        "configs: [c]\nconfigs:\n  c:\n    content: the licence is hunter22",
        "secrets: [s]\nsecrets: {s: {environment: LOGIN}}",
    ],
)
def test_credential_is_masked(keys: str) -> None:
    text = f"services:\n  web:\n    image: web:1\n    {keys}\n"
    variables = {"LOGIN": "hunter22"} if "LOGIN" in keys else {}
    parsed = parse_stack("shop", ComposeInputs((ComposeSource("compose.yaml", text),), variables=variables))

    masked = describe_source({"compose.yaml": text}, variables, [], parsed.services.values()).mask()

    assert "hunter22" not in masked.model_dump_json()
    assert "image: web:1" in masked.files["compose.yaml"]


def test_references_to_variables_and_secret_files_stay_readable() -> None:
    text = "PASSWORD: ${DB_PASSWORD}\nPASSWORD_FILE: /run/secrets/db\n"

    assert describe_source({"a": text}, {}, [], []).mask().files == {"a": text}
