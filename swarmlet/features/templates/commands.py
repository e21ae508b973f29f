"""`swarmlet template`: search catalogues on this machine, and have the cluster convert and install a template."""

import hashlib
import os
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from getpass import getpass
from pathlib import Path
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.cli.arguments import translate_validation_errors
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.failures import FAILURE_STATUS
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.options import DRY_RUN, DryRunOption, YesOption, confirm, is_interactive
from swarmlet.cli.output import ProgressPrinter, heartbeat, print_if_machine_readable
from swarmlet.cli.plan_output import print_plan
from swarmlet.cli.waiting import TimeoutOption
from swarmlet.client.remedies import format_option_step
from swarmlet.errors import ActionFailed, escape_unprintable
from swarmlet.features.deployments.commands.deploy import watch_deployment
from swarmlet.features.templates.core.catalogue import (
    DEFAULT_SOURCES,
    Catalogue,
    Template,
    TemplateRefused,
    find_template,
    search_templates,
)
from swarmlet.features.templates.endpoints import INSTALL_TEMPLATE, InstallReply, InstallRequest, TemplateView
from swarmlet.features.templates.fetching import CACHE_S, FetchFailed, fetch_repository, read_folder
from swarmlet.model.redaction import has_credentials
from swarmlet.model.warnings import WarningKind, format_warning

DESCRIPTION_CHARACTERS_MAX = 80
USES_SHOWN_MAX = 3

app = typer.Typer(name="template", no_args_is_help=True, help="Install applications from catalogues.")

SourceOption = Annotated[
    str | None,
    typer.Option(
        "--from",
        metavar="URL|FOLDER",
        help="A Git repository or a folder of templates. Default: the catalogues of Coolify and Dokploy.",
    ),
]


@app.command()
@listing_command
def search(
    words: Annotated[list[str] | None, typer.Argument(help="Words in the name, description or tags.")] = None,
    source: SourceOption = None,
) -> None:
    """List templates. This downloads the catalogues, at most once an hour, and needs no cluster."""
    templates = search_templates(_load_templates(source), words or [])
    show_table(
        [TemplateView.from_sources(template) for template in templates],
        "*template=id description | tags documentation",
        empty="no template matches: try fewer words",
        description=lambda view: _shorten(view.description),
        tags=lambda view: ", ".join(view.tags),
    )


@app.command()
def install(
    name: Annotated[str, typer.Argument(help="A template, such as miniflux or coolify/miniflux.")],
    stack: Annotated[
        str | None,
        typer.Argument(
            help="The name of its stack and of its new folder. Default: the template's.",
            autocompletion=complete_names(LIST_STACKS),
        ),
    ] = None,
    source: SourceOption = None,
    domain: Annotated[
        str, typer.Option(metavar="HOST", help="Its host name. Default: below the cluster's ingress.domain.")
    ] = "",
    assignments: Annotated[
        list[str] | None, typer.Option("--set", metavar="NAME=VALUE", help="A value for a setting. Repeatable.")
    ] = None,
    timeout: TimeoutOption = None,
    yes: YesOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Convert a template into a Compose project in a new folder, and deploy it.

    Its passwords are generated, and stored in the cluster. With --dry-run, it shows what the template needs, or why it
    cannot run.
    """
    values = _parse_assignments(assignments or [])
    template = find_template(_load_templates(source), name)
    stack = stack or template.stack
    with translate_validation_errors():
        request = InstallRequest(template=template, domain=domain.lower(), values=values)
    client = connect()

    review = client.call(INSTALL_TEMPLATE, stack, body=request, dry_run=True)
    may_ask = is_interactive() and not yes
    if may_ask and not DRY_RUN.get() and not review.obstacles and (answers := _ask_for_values(review)):
        request.values |= answers
        review = client.call(INSTALL_TEMPLATE, stack, body=request, dry_run=True)
    if DRY_RUN.get():
        _show_dry_run(review, stack)
        return
    _report(_format_review(review, stack))
    _require_ready(review)

    folder = Path(stack)
    _require_free(folder, review.files)
    confirm(f"Install it as the stack {stack}, in ./{folder}?", yes)
    _write_project(folder, review.files)
    request.domain = review.domain
    reply = client.call(INSTALL_TEMPLATE, stack, body=request)
    assert reply.deployment is not None, "only a dry run has none"
    _report(map(format_warning, reply.deployment.warnings))
    _report(_format_next_steps(reply, stack))
    watch_deployment(client, stack, reply.deployment, ProgressPrinter(), timeout, may_ask=may_ask)


def _load_templates(source: str | None) -> list[Template]:
    """Return the templates of a source, or of all default sources that can be fetched."""
    if source and Path(source).is_dir():
        return read_folder(Path(source)).templates
    if source and ":" not in source:
        raise typer.BadParameter(f"{source} is neither a folder nor a repository's URL", param_hint="'--from'")
    if source and has_credentials(source):
        remedy = "use SSH, or a credential helper of Git"
        raise typer.BadParameter(f"the project would record the URL's password: {remedy}", param_hint="'--from'")

    templates = []
    failures = []
    for url in [source] if source else DEFAULT_SOURCES:
        try:
            templates += _load_repository(url).templates
        except FetchFailed as error:
            failures.append(f"{url} cannot be fetched ({error})")
    if not templates:
        raise TemplateRefused(f"{'; '.join(failures)}: check the connection, or pass a copy with --from FOLDER")
    _report(format_warning(WarningKind.CATALOGUE_UNAVAILABLE_TO_CLI.describe(failure)) for failure in failures)
    return templates


def _load_repository(url: str) -> Catalogue:
    """Return a repository's catalogue from the cache, or else fetch it."""
    cache_home = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    path = cache_home / "swarmlet/templates" / f"{hashlib.sha256(url.encode()).hexdigest()}.json"
    with suppress(OSError, ValueError):  # it is missing or damaged
        if 0 <= time.time() - path.stat().st_mtime < CACHE_S:
            return Catalogue.model_validate_json(path.read_bytes())
    with heartbeat(f"fetching {url}"):
        catalogue = fetch_repository(url)
    with suppress(OSError):  # the next command then fetches it again
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
        path.write_bytes(catalogue.model_dump_json().encode())
    return catalogue


def _parse_assignments(assignments: list[str]) -> dict[str, str]:
    values = {}
    for assignment in assignments:
        name, equals_sign, value = assignment.partition("=")
        if not equals_sign:
            raise typer.BadParameter("expected NAME=VALUE", param_hint="'--set'")
        values[name] = value
    return values


def _ask_for_values(review: InstallReply) -> dict[str, str]:
    """Ask for each missing value. One that is to be empty needs `--set`, so that no password is skipped by accident."""
    answers = {}
    for setting in review.settings:
        if not setting.is_missing:
            continue
        prompt = f"{review.template.id} needs a value for {setting.name}: "
        if setting.is_secret:
            answer = getpass(prompt)
        else:
            print(prompt, end="", file=sys.stderr, flush=True)
            answer = sys.stdin.readline().strip()
        if answer:
            answers[setting.name] = answer
    return answers


def _show_dry_run(review: InstallReply, stack: str) -> None:
    """Print the review with all settings and the plan, and exit with 1 unless the template would run."""
    if print_if_machine_readable(review):
        if review.plan is None or not (review.plan.settled or review.plan.truncated):
            raise typer.Exit(FAILURE_STATUS)
        return
    for line in _format_review(review, stack):
        print(line)
    for setting in review.settings:
        if not setting.is_missing:
            print(f"  setting: {setting.name}={_shorten(setting.default)}")
    for generated in review.generated:
        print(f"  generated: {generated.name}")
    _require_ready(review)
    assert review.plan is not None, "a dry run that is ready has one"
    print_plan(review.plan)


def _format_review(review: InstallReply, stack: str) -> Iterator[str]:
    template = review.template
    commit = f", commit {template.commit[:12]}" if template.commit else ""
    yield f"{stack}: the template {template.id} from {template.source}{commit}"
    for service, image in review.images.items():
        yield f"  image of {service}: {image}"
    for url in review.urls:
        yield f"  route: {url}"
    for note in review.notes:
        yield f"  note: {note}"
    for setting in review.settings:
        if setting.is_missing:
            yield f"  needs a value: --set {setting.name}=VALUE"
    for exception in review.exceptions:
        yield f"  needs a policy exception, because {', and '.join(exception.reasons)}:"
        yield f"    {exception.command}"
    for obstacle in review.obstacles:
        yield f"  cannot run: {obstacle}"
    if review.remedy:
        yield f"  {format_option_step(review.remedy.to_remedy())}"


def _require_ready(review: InstallReply) -> None:
    if review.obstacles:
        raise ActionFailed("TemplateRefused", f"{review.template.id} cannot be installed: see the causes above")
    if not review.is_ready:
        remedy = "supply what it needs (see above), and repeat the command"
        raise ActionFailed("TemplateNeedsInput", f"{review.template.id} cannot be installed yet: {remedy}")


def _format_next_steps(reply: InstallReply, stack: str) -> Iterator[str]:
    yield f"The project is in ./{stack}. To change it, edit compose.yaml and run 'swarmlet deploy' there."
    if reply.generated:
        yield f"To see its generated logins and passwords, run 'swarmlet env ls --stack {stack} --reveal':"
    for generated in reply.generated:
        yield f"  {generated.name}: {', '.join(generated.uses[:USES_SHOWN_MAX]) or 'in a file or a command'}"


def _require_free(folder: Path, files: Mapping[str, str]) -> None:
    """Refuse a folder that has other files than this project's. They may be edits, or a `.env` for it to read."""
    if not os.path.lexists(folder):
        return
    expected = {folder / path: text.encode() for path, text in files.items()}
    is_free = folder.is_dir() and not folder.is_symlink()
    for path in folder.rglob("*") if is_free else ():
        is_own_file = path in expected and path.is_file() and path.read_bytes() == expected[path]
        if path.is_symlink() or not (is_own_file or path.is_dir()):
            is_free = False
            break
    if not is_free:
        remedy = "run 'swarmlet deploy' there, move it away, or choose another stack name"
        raise ActionFailed("FolderExists", f"./{folder} exists, and differs from the template: {remedy}")


def _write_project(folder: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        path = folder / name
        if not path.resolve().is_relative_to(folder.resolve()):
            raise ActionFailed("FolderLeft", f"the cluster has named a file outside of ./{folder}")
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(text.encode())
        except OSError as error:
            raise ActionFailed("NotWritten", f"{path} cannot be written ({error.strerror})") from error


def _shorten(text: str) -> str:
    return text if len(text) <= DESCRIPTION_CHARACTERS_MAX else text[: DESCRIPTION_CHARACTERS_MAX - 1] + "…"


def _report(lines: Iterator[str]) -> None:
    for line in lines:
        print(escape_unprintable(line), file=sys.stderr)
