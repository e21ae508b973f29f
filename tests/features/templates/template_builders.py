"""Small templates in both formats, and their conversion as the real parser reads it."""

import base64
from collections.abc import Mapping
from pathlib import Path
from textwrap import dedent

from swarmlet.compose import CachingLookup, ComposeInputs, ComposeSource, ParsedStack, parse_stack
from swarmlet.features.templates.core.catalogue import Template, TemplateFormat
from swarmlet.features.templates.core.conversion import Project, convert_template
from swarmlet.features.templates.core.variables import Installation

DOMAIN = "app.example.org"
NOW = 1_800_000_000.0
NOTES = """\
# slogan: Keeps notes.
# tags: wiki, markdown
# documentation: https://notes.example/docs
services:
  web:
    image: notes:1
    environment:
      - SERVICE_URL_WEB_8080
      - ADMIN_PASSWORD=$SERVICE_PASSWORD_ADMIN
      - TITLE=${TITLE:-Notes}
    volumes:
      - data:/data
      - {type: bind, source: ./notes.conf, target: /etc/notes.conf, content: "price = $5"}
"""


def a_coolify_template(compose: str = NOTES, name: str = "notes") -> Template:
    return Template(format=TemplateFormat.COOLIFY, name=name, compose=dedent(compose), source="https://git.example/a")


def a_dokploy_template(compose: str, manifest: str = "") -> Template:
    texts = {"format": TemplateFormat.DOKPLOY, "manifest": dedent(manifest)}
    return a_coolify_template(compose).model_copy(update=texts)


def a_service(keys: str, rest: str = "") -> str:
    """Return a Compose file whose service `web` has some keys in flow style."""
    return f"services:\n  web: {{image: 'notes:1', {keys}}}\n{rest}"


def convert(
    template: Template, given: Mapping[str, str] = {}, stored: Mapping[str, str] = {}, entropy: bytes = b"1"
) -> Project:
    return convert_template(template, Installation("app", DOMAIN, given, stored, entropy, NOW))


def parse(project: Project, shell: Mapping[str, str] = {}) -> ParsedStack:
    """Parse a project, and fail if it asks for any variable or file besides its own."""
    variables = CachingLookup({**project.variables, **shell}.get)
    encoded = {f"./{path}": base64.b64encode(text.encode()).decode() for path, text in project.files.items()}
    contents = CachingLookup(encoded.get)
    others = CachingLookup(dict[str, str]().get)
    source = ComposeSource("compose.yaml", project.files["compose.yaml"])
    parsed = parse_stack("app", ComposeInputs((source,), variables=variables, contents=contents, files=others))
    assert variables.requested <= project.variables.keys()
    assert contents.requested <= encoded.keys()
    assert not others.requested and not parsed.relative_paths
    return parsed


def read_environment(project: Project, service: str = "web") -> dict[str, str]:
    return dict(parse(project).services[service].template.environment)


def write_files(folder: Path, files: Mapping[str, str]) -> Path:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder
