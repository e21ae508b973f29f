"""`swarmlet context`: manage the saved addresses and credentials of clusters. Credentials are never printed."""

from pathlib import Path
from typing import Annotated

import typer

from swarmlet._util.text_files import STANDARD_INPUT, read_text
from swarmlet.api.schema import ApiModel
from swarmlet.cli.completion import complete_context_names
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.losses import confirm_losses
from swarmlet.cli.options import YesOption
from swarmlet.cli.output import print_result
from swarmlet.client import ApiClient
from swarmlet.client.contexts import (
    LOCAL,
    SavedContext,
    SavedContexts,
    check_context_name,
    edit_contexts,
    read_contexts,
)
from swarmlet.client.tls import TlsFiles
from swarmlet.errors import ActionFailed
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.token_formats import describe_invalid_api_token

app = typer.Typer(name="context", no_args_is_help=True, help="Switch between clusters.")
NameArgument = Annotated[
    str, typer.Argument(metavar="NAME", help="The context's name.", autocompletion=complete_context_names)
]


class ContextView(ApiModel):
    """A saved CLI context as it is displayed, without its credential."""

    name: str
    current: bool
    addresses: tuple[str, ...] = ()
    credential: str | None = None
    """The kind of credential: login, token or certificate."""


@app.command("ls")
@listing_command
def list_contexts() -> None:
    """List contexts."""
    saved = read_contexts()
    show_table(
        [context_view(saved, name) for name in (LOCAL, *sorted(saved.contexts))],
        "current *name addresses credential",
        current=lambda view: "*" if view.current else "",
        addresses=lambda view: ", ".join(view.addresses) or "(the agent on this host)",
    )


@app.command()
def create(
    name: NameArgument,
    addresses: Annotated[
        list[str],
        typer.Argument(help="API addresses of nodes, or ssh://USER@HOST. The defaults are https:// and port 8420."),
    ],
    ca_file: Annotated[
        Path | None, typer.Option(exists=True, help="Output of 'swarmlet auth roots'. Not needed with a token.")
    ] = None,
    cert_file: Annotated[Path | None, typer.Option(exists=True, help="A client certificate.")] = None,
    key_file: Annotated[Path | None, typer.Option(exists=True, help="The client certificate's private key.")] = None,
    token_stdin: Annotated[bool, typer.Option("--token-stdin", help="Read an API token from standard input.")] = False,
) -> None:
    """Save a cluster's addresses and credentials under a name."""
    check_context_name(name)
    urls = []
    for argument in addresses:
        for address in argument.split(","):  # as in SWARMLET_ADDR
            has_scheme = "://" in address or address.startswith("unix:")
            urls.append(address if has_scheme else f"https://{address}")

    context = SavedContext(
        addresses=tuple(urls),
        ca_file=ca_file and ca_file.absolute(),
        cert_file=cert_file and cert_file.absolute(),
        key_file=key_file and key_file.absolute(),
        token=read_text(STANDARD_INPUT).strip() if token_stdin else None,
    )
    if context.token is not None and (problem := describe_invalid_api_token(context.token)):
        raise ActionFailed(
            "BadToken", f"standard input contains {problem}: expected a token from 'swarmlet auth token'"
        )
    TlsFiles(context.ca_file, context.cert_file, context.key_file).create_context()  # validates the files
    ApiClient.from_context(name, context)  # validates the addresses

    with edit_contexts() as saved:
        if name == LOCAL or name in saved.contexts:
            raise ActionFailed("ContextExists", f"context {name!r} already exists: choose another name, or remove it")
        saved.contexts[name] = context
    print_result(context_view(saved, name), f"context {name} is added\nnext: swarmlet context use {name}")


@app.command()
def use(name: NameArgument) -> None:
    """Set the current context. 'local' is the agent on this host."""
    with edit_contexts() as saved:
        saved.current = name
        view = context_view(saved, name)
    print_result(view, f"context {name} is in use")


@app.command("rm")
def remove(name: NameArgument, yes: YesOption = False) -> None:
    """Delete a context and its credential.

    If it is the current context, commands fail until you choose another.
    """
    if name == LOCAL:
        raise ActionFailed("BadContext", f"{LOCAL!r} stands for the agent on this host, and can't be removed")
    loss = Loss(kind=LossKind.CREDENTIAL, subject=name, text=f"The context {name} is deleted with its credential.")
    confirm_losses([loss], f"Remove the context {name}?", yes=yes, force=False, in_cluster=False)
    with edit_contexts() as saved:
        if saved.get_context(name).login is not None:
            raise ActionFailed(
                "LoggedIn", f"you are logged in there: run 'swarmlet auth logout --context {name}' first"
            )
        view = context_view(saved, name)
        del saved.contexts[name]
    print_result(view, f"context {name} is removed" + (f"\nnext: swarmlet context use {LOCAL}" if view.current else ""))


def context_view(saved: SavedContexts, name: str) -> ContextView:
    """Describe a saved context for display, omitting its credential."""
    if name == LOCAL:
        return ContextView(name=name, current=name == saved.current)
    context = saved.get_context(name)
    kind = None
    if context.login:
        kind = "login"
    elif context.token:
        kind = "token"
    elif context.cert_file:
        kind = "certificate"
    return ContextView(name=name, current=name == saved.current, addresses=context.addresses, credential=kind)
