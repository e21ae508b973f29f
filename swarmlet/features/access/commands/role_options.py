"""Options that grant a role, for `auth token`, `auth certificate` and `auth oidc map`."""

from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.cli.completion import complete_names
from swarmlet.model.access import AccessRole

RoleOption = Annotated[AccessRole, typer.Option("--role", help="The role to grant.")]
StacksOption = Annotated[
    list[str] | None,
    typer.Option(
        "--stack",
        metavar="PATTERN",
        help="Limit the role to matching stacks, such as 'shop-*'.",
        autocompletion=complete_names(LIST_STACKS),
    ),
]
PermissionsOption = Annotated[
    list[str] | None,
    typer.Option("--allow", metavar="RIGHT", help="An extra permission: exec, read-secrets or build."),
]
