"""Create a command's API client, honoring `--context` and `--dry-run`."""

import typer

from swarmlet.api.client import ApiClient
from swarmlet.api.client.calls import ApiCall, T
from swarmlet.cli.options import CONTEXT, DRY_RUN
from swarmlet.cli.output import heartbeat


class _DryRunClient(ApiClient):
    """An API client that changes nothing: it prints the plan of the first write and exits."""

    def send(self, wanted: ApiCall[T]) -> T:
        if wanted.request.method == "GET":
            return super().send(wanted)
        from swarmlet.cli.plan_output import print_plan

        print_plan(super().send(wanted.as_dry_run()))
        raise typer.Exit


def connect() -> ApiClient:
    """Return an API client for the selected context; with `--dry-run`, a client that only plans writes."""
    client = (_DryRunClient if DRY_RUN.get() else ApiClient).from_environment(CONTEXT.get())
    client.while_waiting = heartbeat
    return client
