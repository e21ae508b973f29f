"""Templates and catalogues, and the places in a repository or folder where each format keeps them.

Coolify has one Compose file for each template, with its description in leading comments. Dokploy has a folder with
`docker-compose.yml`, `template.toml` and `meta.json`. No other file is ever read.
"""

import json
import posixpath
import re
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from typing import Annotated

from pydantic import AfterValidator, Field

from swarmlet.api.schema import ApiModel, RequestModel
from swarmlet.errors import ErrorWithStatus, escape_unprintable, quote_for_message

DEFAULT_SOURCES = ("https://github.com/coollabsio/coolify", "https://github.com/Dokploy/templates")
FILE_BYTES_MAX = 1 << 20
CATALOGUE_BYTES_MAX = 16 << 20
FILES_MAX = 10_000
LINE_CHARACTERS_MAX = 500
TAGS_MAX = 20
NAME_PATTERN = r"^[A-Za-z0-9][A-Za-z0-9._-]{0,99}$"
LICENCE_FILES = ("LICENSE", "LICENSE.md", "LICENSE.txt")
FILE_PATTERNS = (
    *LICENCE_FILES,
    *("*.yaml", "*.yml", "templates/compose/*.yaml", "templates/compose/*.yml"),
    *("template.toml", "*/template.toml", "blueprints/*/template.toml"),
    *("meta.json", "*/meta.json", "blueprints/*/meta.json"),
    *("*/docker-compose.yml", "blueprints/*/docker-compose.yml"),
)
"""The files of a catalogue, as globs whose `*` matches no `/`."""


def _format_line(text: str) -> str:
    return escape_unprintable(" ".join(text[:LINE_CHARACTERS_MAX].split()))[:LINE_CHARACTERS_MAX]


Line = Annotated[str, AfterValidator(_format_line)]
"""A text that is safe in a terminal and in a comment of YAML. Validation shortens and escapes it."""


class TemplateRefused(ErrorWithStatus):
    """A template or its catalogue cannot be used."""

    status = 422
    title = "Template refused"

    def __init__(self, message: str) -> None:
        super().__init__(escape_unprintable(message))


class TemplateFormat(StrEnum):
    """The product for which a template was written."""

    COOLIFY = "coolify"
    DOKPLOY = "dokploy"


class Template(RequestModel):
    """The unconverted files of a template, with its description and its origin."""

    format: TemplateFormat
    name: str = Field(pattern=NAME_PATTERN)
    compose: str = Field(max_length=FILE_BYTES_MAX, repr=False)
    manifest: str = Field(default="", max_length=FILE_BYTES_MAX, repr=False)
    """Dokploy's `template.toml`."""
    description: Line = ""
    tags: list[Line] = Field(default_factory=list, max_length=TAGS_MAX)
    documentation: Line = ""
    source: Line
    """The URL or folder of its catalogue."""
    commit: str = Field(default="", pattern=r"^([0-9a-f]{40,64})?$")
    licence: Line = ""

    @property
    def id(self) -> str:
        """The name that is unique among the default catalogues, such as `coolify/miniflux`."""
        return f"{self.format}/{self.name}"

    @property
    def stack(self) -> str:
        """The default name of its stack. It has no `_`, so that `STACK_VOLUME` cannot name another stack's volume."""
        return re.sub(r"[^a-z0-9]+", "-", self.name.lower())[:40].strip("-")


class Catalogue(ApiModel):
    """The templates of one source."""

    templates: list[Template]


def is_catalogue_file(path: str) -> bool:
    """Return whether a relative path matches `FILE_PATTERNS`."""
    return _CATALOGUE_FILE.fullmatch(path) is not None


def build_catalogue(files: Mapping[str, str], source: str, commit: str) -> Catalogue:
    """Return the templates among the files of a source, given by relative path. Raises `TemplateRefused`."""
    origin = {"source": source, "commit": commit, "licence": _identify_licence(files)}
    # Beside a catalogue's folders, a Compose file is the repository's own, such as the one that runs Coolify.
    has_folders = any(path.startswith(("templates/compose/", "blueprints/")) for path in files)
    coolify_folder = "templates/compose" if has_folders else ""
    templates = []
    for path, text in sorted(files.items()):
        folder, filename = posixpath.split(path)
        is_in_dokploy_template = posixpath.join(folder, "template.toml") in files
        if is_in_dokploy_template and filename == "docker-compose.yml":
            name = posixpath.basename(folder or source.rstrip("/").removesuffix(".git"))
            fields = _describe_dokploy_template(files, folder)
        elif not is_in_dokploy_template and folder == coolify_folder and _is_coolify_template(path, text):
            name = filename.rpartition(".")[0]
            fields = _describe_coolify_template(text)
        else:
            continue
        if re.fullmatch(NAME_PATTERN, name):
            templates.append(Template.model_validate({"name": name, "compose": text, **fields, **origin}))
    if not templates:
        places = "templates/compose/NAME.yaml (Coolify) or blueprints/NAME/template.toml (Dokploy)"
        raise TemplateRefused(f"{source} has no templates: expected {places}")
    return Catalogue(templates=templates)


def search_templates(templates: Iterable[Template], words: Sequence[str]) -> list[Template]:
    """Return the templates that mention all words. Those with a word in their name come first."""
    words = [word.lower() for word in words]
    matches = []
    for template in templates:
        text = " ".join((template.id, template.description, *template.tags)).lower()
        if all(word in text for word in words):
            matches.append(template)

    def rank(template: Template) -> tuple[bool, str, str]:
        name = template.name.lower()
        return not any(word in name for word in words), name, template.format

    return sorted(matches, key=rank)


def find_template(templates: Sequence[Template], name: str) -> Template:
    """Return the template with an id, or the only one with a name. Raises `TemplateRefused`."""
    matches = [template for template in templates if name in (template.id, template.name)]
    if not matches:
        similar_ids = [template.id for template in search_templates(templates, [name.rpartition("/")[2]])]
        remedy = f"try {', '.join(similar_ids[:5])}" if similar_ids else "see 'swarmlet template search'"
        raise TemplateRefused(f"there is no template {quote_for_message(name)}: {remedy}")
    if matches[0].id != matches[-1].id:
        raise TemplateRefused(f"two templates are named {name}: write {matches[0].id} or {matches[-1].id}")
    return matches[0]


def read_header(compose: str) -> dict[str, str]:
    """Return the `# key: value` comments of a Coolify template."""
    return {key: value.strip() for key, value in reversed(re.findall(r"(?m)^# ?(\w+):(.*)$", compose))}


_CATALOGUE_FILE = re.compile("|".join(re.escape(pattern).replace(r"\*", "[^/]+") for pattern in FILE_PATTERNS))


def _is_coolify_template(path: str, text: str) -> bool:
    is_yaml = path.endswith((".yaml", ".yml"))
    return is_yaml and bool(re.search(r"(?m)^services:", text)) and read_header(text).get("ignore") != "true"


def _describe_coolify_template(text: str) -> dict[str, object]:
    header = read_header(text)
    tags = [tag for tag in header.get("tags", "").split(",") if tag.strip()]
    return {
        "format": TemplateFormat.COOLIFY,
        "description": header.get("slogan", ""),
        "tags": tags[:TAGS_MAX],
        "documentation": _select_link([header.get("documentation")]),
    }


def _describe_dokploy_template(files: Mapping[str, str], folder: str) -> dict[str, object]:
    fields: dict[str, object] = {
        "format": TemplateFormat.DOKPLOY,
        "manifest": files[posixpath.join(folder, "template.toml")],
    }
    try:
        meta = json.loads(files[posixpath.join(folder, "meta.json")])
        links = meta.get("links", {})
        fields["description"] = escape_unprintable(str(meta.get("description", "")))
        fields["tags"] = [escape_unprintable(str(tag)) for tag in meta.get("tags", [])[:TAGS_MAX]]
        fields["documentation"] = _select_link([links.get("docs"), links.get("website"), links.get("github")])
    except (KeyError, ValueError, TypeError, AttributeError, RecursionError):
        pass  # the template works without its description
    return fields


def _select_link(links: Iterable[object]) -> str:
    """Return the first link to a web page. A browser would run one with another scheme, such as `javascript:`."""
    for link in links:
        if isinstance(link, str) and re.fullmatch(r"https?://[!-~]+", link):
            return link
    return ""


def _identify_licence(files: Mapping[str, str]) -> str:
    """Return the first lines of the licence file, which name the licence and, for some, the holder of the copyright."""
    for name in LICENCE_FILES:
        lines = [line.strip() for line in files.get(name, "").splitlines() if line.strip()]
        if lines:
            return ", ".join(lines[:2])
    return ""
