"""Create a command's API client, honoring `--context` and `--dry-run`."""

import typer
from typing_extensions import override

from swarmlet.api.endpoint import BodyT, DryRun, Endpoint, QueryT, ReplyT
from swarmlet.api.queries import LossQuery
from swarmlet.cli.options import CONTEXT, DRY_RUN
from swarmlet.cli.output import heartbeat
from swarmlet.client import ApiClient


class _DryRunClient(ApiClient):
    """An API client that changes nothing: it prints the plan of the first write and exits."""

    @override
    def call(
        self,
        endpoint: Endpoint[BodyT, QueryT, ReplyT],
        *path: str,
        body: BodyT | bytes | None = None,
        query: QueryT | None = None,
        dry_run: bool = False,
        consent: LossQuery | None = None,
    ) -> ReplyT:
        if endpoint.method == "GET":
            return super().call(endpoint, *path, query=query)
        if endpoint.dry_run is DryRun.REPLY:
            return super().call(endpoint, *path, body=body, query=query, dry_run=True, consent=consent)
        from swarmlet.cli.plan_output import print_plan

        print_plan(self.plan(endpoint, *path, body=body, query=query, consent=consent))
        raise typer.Exit


def connect() -> ApiClient:
    """Return an API client for the selected context; with `--dry-run`, a client that only plans writes."""
    client_type = _DryRunClient if DRY_RUN.get() else ApiClient
    return client_type.from_environment(CONTEXT.get(), while_waiting=heartbeat)
