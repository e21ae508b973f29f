"""`swarmlet kubernetes export`, `migrate` and `unlock`: take a stack to Kubernetes."""

import sys
from itertools import takewhile
from pathlib import Path
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.cli.arguments import translate_validation_errors
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.output import print_if_machine_readable, print_warnings
from swarmlet.cli.terminal import print_exact
from swarmlet.compose import ComposeError, parse_stack
from swarmlet.features.kubernetes.commands.migration.commands import migrate, unlock
from swarmlet.features.kubernetes.commands.options import (
    AllowUnprotectedOption,
    CertificateIssuerOption,
    IngressClassOption,
    StorageClassOption,
    announce_inspection,
)
from swarmlet.features.kubernetes.endpoints import EXPORT_KUBERNETES, ExportQuery
from swarmlet.features.kubernetes.schema import ExportView
from swarmlet.features.projects.commands.compose_files import (
    FilesOption,
    ProfilesOption,
    find_default_compose_files,
    read_compose_files,
)
from swarmlet.features.projects.commands.project_paths import ProjectPaths
from swarmlet.model.kubernetes import ExportOptions
from swarmlet.model.quantities import format_name_list

app = typer.Typer(name="kubernetes", no_args_is_help=True, help="Export or move a stack to Kubernetes.")


@app.command()
def export(
    stack: Annotated[
        str | None,
        typer.Argument(
            metavar="STACK",
            help="A deployed stack, or with -f the name to export the files under.",
            autocompletion=complete_names(LIST_STACKS),
        ),
    ] = None,
    files: FilesOption = None,
    profile: ProfilesOption = None,
    registry: Annotated[str, typer.Option(metavar="PREFIX", help="Name all images as copies in this registry.")] = "",
    storage_class: StorageClassOption = "",
    ingress_class: IngressClassOption = "",
    certificate_issuer: CertificateIssuerOption = "",
    allow_unprotected: AllowUnprotectedOption = False,
) -> None:
    """Export a stack as Kubernetes manifests.

    Exports the deployed STACK, or Compose files if -f is given or STACK is not. An export of files includes the values
    of secrets, but cannot inspect images. Settings that break, open access or differ are listed at the top and on
    standard error.
    """
    with translate_validation_errors():
        options = ExportOptions(
            registry=registry,
            storage_class=storage_class,
            ingress_class=ingress_class,
            certificate_issuer=certificate_issuer,
            allow_unprotected=allow_unprotected,
        )
    if stack is not None and not files:
        announce_inspection(stack)
        view = connect().call(EXPORT_KUBERNETES, stack, query=ExportQuery(**dict(options)))
    else:
        view = _export_compose_files(stack, files or find_default_compose_files(), profile or [], options)
    if print_if_machine_readable(view):
        return
    # Repeat the YAML's leading comments, which list the lost settings, since standard output is often redirected.
    for line in takewhile(lambda line: line.startswith("# "), view.text.splitlines()):
        print(line.removeprefix("# "), file=sys.stderr)
    print_exact(view.text)


def _export_compose_files(
    stack: str | None, paths: list[Path], profiles: list[str], options: ExportOptions
) -> ExportView:
    """Parse local Compose files and export them, without contacting a cluster."""
    from swarmlet.features.kubernetes.core import export_to_kubernetes, render_export_yaml
    from swarmlet.features.kubernetes.core.facts import ClusterFacts
    from swarmlet.model.revision_links import link_service_revisions

    stack, inputs = read_compose_files(paths, profiles, stack=stack)
    parsed = parse_stack(stack, inputs)
    if blanks := parsed.variable_use.blanks:
        names = format_name_list(sorted({blank.name for blank in blanks}))
        raise ComposeError(blanks[0].place, "", f"no value is set for {names}: write NAME= in .env if empty is meant")
    print_warnings(*(warning.describe() for warning in parsed.warnings))
    # Read the local files that services mount, which go into ConfigMaps. The initial data of volumes (seeds) is not
    # exported.
    project = ProjectPaths(Path(inputs.folder))
    read_only_requests = {
        name: path.request for name, path in parsed.relative_paths.items() if not path.request.is_seed
    }
    bundles = {name: project.read_all(request) for name, request in read_only_requests.items()}
    exported = export_to_kubernetes(link_service_revisions(parsed.spec), options, ClusterFacts(bundles=bundles))
    return ExportView.from_sources(exported, stack=parsed.spec.name, text=render_export_yaml(exported))


app.command()(migrate)
app.command()(unlock)
