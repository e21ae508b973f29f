"""`swarmlet doctor`: check the host from this process, and the cluster through a voter."""

import os
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from enum import StrEnum
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from swarmlet.cli.config_options import SettingsOption
from swarmlet.cli.connection import connect
from swarmlet.cli.failures import FAILURE_STATUS
from swarmlet.cli.options import CONTEXT
from swarmlet.cli.output import format_count, print_if_machine_readable
from swarmlet.cli.terminal import unwrap
from swarmlet.client import ApiClient, NoAgentError
from swarmlet.client.contexts import LOCAL, select_context
from swarmlet.client.errors import ADDRESS_VARIABLE
from swarmlet.errors import SwarmletError, escape_unprintable
from swarmlet.features.machines.endpoints import EXAMINE_CLUSTER
from swarmlet.features.machines.schema.doctor import CheckResultView

if TYPE_CHECKING:
    from swarmlet.node.config import Config

COLOURS = {"ok": "green", "warning": "yellow", "failure": "red"}
SEVERITY_WIDTH = len("warning")

app = typer.Typer()


class DoctorScope(StrEnum):
    """The group of checks that `swarmlet doctor` runs."""

    HOST = "host"
    CLUSTER = "cluster"


@app.command()
def doctor(
    only: Annotated[
        DoctorScope | None, typer.Argument(help="Run only the host or the cluster checks.", show_default="both")
    ] = None,
    config: Annotated[
        Path | None,
        typer.Option("--config", "-c", help="The node's configuration file.", show_default="/etc/swarmlet/node.toml"),
    ] = None,
    settings: SettingsOption = None,
) -> None:
    """Check this host and the cluster for setup problems.

    Suggests a fix for each problem. The host checks need no running agent.
    """
    results: list[CheckResultView] = []
    has_arguments = bool(only or config or settings)
    if not has_arguments and _is_only_a_client():
        only = DoctorScope.CLUSTER
        fix = "run `swarmlet doctor host` on a node, or on a host that is to become one"
        message = "this host has no node configuration"
        results.append(CheckResultView(scope="host", check="host", severity="skipped", message=message, fix=fix))

    checks_host = only is not DoctorScope.CLUSTER
    checks_cluster = only is not DoctorScope.HOST
    node_config = None
    # The host checks need the configuration. The cluster checks need it only to find the agent of a given --config.
    if config or checks_host:
        node_config = _load_config(config, settings or [])
    if node_config and checks_host:
        from swarmlet.features.machines.doctor.host.examination import run_host_checks

        results += [CheckResultView.from_sources(result, scope="host") for result in run_host_checks(node_config)]

    if checks_cluster:
        # With an explicit --config and no --context, ask the agent that this configuration describes.
        socket = node_config.api.unix if node_config and config and not CONTEXT.get() else None
        try:
            client = ApiClient((f"unix://{socket}",), None) if socket else connect()
            results += client.call(EXAMINE_CLUSTER)
        except SwarmletError as error:
            if only:
                raise  # only the cluster was to be checked, so there is nothing else to report
            results.append(_skipped_cluster_result(error))

    if not print_if_machine_readable(results):
        print("\n".join(_format_results(results)), file=unwrap(sys.stdout))  # with its colours
    if any(result.severity == "failure" for result in results):
        raise SystemExit(FAILURE_STATUS)


def _is_only_a_client() -> bool:
    """Return whether this host only connects to a remote cluster, like a workstation, and so needs no Podman."""
    from swarmlet.node.config.planned import default_config_path

    has_address = bool(os.environ.get(ADDRESS_VARIABLE))
    names_a_cluster = has_address or select_context(CONTEXT.get()) not in (None, LOCAL)
    return names_a_cluster and not default_config_path().exists()


def _load_config(file: Path | None, settings: list[str]) -> "Config":
    """Load the node's configuration, or without a file the defaults that `swarmlet init` would write."""
    from swarmlet.node.config import Config
    from swarmlet.node.config.live import load_applied_config
    from swarmlet.node.config.planned import PlannedConfig, default_config_path

    if file or default_config_path().exists():
        config = Config.load(file or default_config_path(), settings)
        return load_applied_config(config)
    return PlannedConfig(default_config_path(), settings).config


def _skipped_cluster_result(error: SwarmletError) -> CheckResultView:
    """Return the result that says why the cluster checks could not run."""
    message = str(error)
    fix = "run `swarmlet doctor cluster` on a voter"
    if isinstance(error, NoAgentError):
        message = "no agent is reachable"
        fix = f"start one (a new host: `swarmlet init` or `swarmlet join`), or {fix}"
    return CheckResultView(scope="cluster", check="cluster", severity="skipped", message=message, fix=fix)


def _format_results(results: Sequence[CheckResultView]) -> Iterator[str]:
    """Yield the report's lines: the results in columns under a heading per scope, and then the totals."""
    width = max(len(result.check) for result in results)
    for scope, group in groupby(results, lambda result: result.scope):
        yield "This host" if scope == DoctorScope.HOST else "The cluster"
        for result in group:
            # The padding comes before the colour, whose escape codes would count towards the width.
            severity = escape_unprintable(result.severity).ljust(SEVERITY_WIDTH)
            if sys.stdout.isatty():
                severity = typer.style(severity, COLOURS.get(result.severity))
            check = escape_unprintable(result.check).ljust(width)
            yield f"  {severity}  {check}  {escape_unprintable(result.message)}"
            if result.fix:
                yield f"  {'':{SEVERITY_WIDTH}}  {'':{width}}  fix: {escape_unprintable(result.fix)}"

    counts = Counter(result.severity for result in results)
    totals = [format_count(counts["failure"], "failure"), format_count(counts["warning"], "warning")]
    if counts["skipped"]:
        totals.append(f"{counts['skipped']} skipped")
    yield ", ".join(totals)
