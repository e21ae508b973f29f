"""The commands for notes."""

from typing import Annotated

import typer
from swarmlet.features.notes.endpoints import LIST_NOTES, SET_NOTE, NoteRequest

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.cli.arguments import parse_duration_s, translate_validation_errors
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.options import DryRunOption
from swarmlet.cli.output import print_result

app = typer.Typer(name="note", no_args_is_help=True, help="Leave notes on stacks.")


@app.command("set")
def set_note(
    stack: Annotated[str, typer.Argument(help="The stack's name.", autocompletion=complete_names(LIST_STACKS))],
    text: Annotated[str, typer.Argument(help="The note.")],
    ttl: Annotated[str, typer.Option(metavar="DURATION", help="How long to keep the note.")] = "1h",
    _dry_run: DryRunOption = False,
) -> None:
    """Replace a stack's note."""
    with translate_validation_errors():
        request = NoteRequest(text=text, ttl_s=parse_duration_s(ttl))
    reply = connect().call(SET_NOTE, stack, body=request)
    warnings = [f"{node} may not have logged it" for node in reply.unreached]
    print_result(reply, [f"the note of {stack} is set", *warnings])


@app.command("ls")
@listing_command
def list_notes() -> None:
    """List the stacks' notes."""
    show_table(connect().call(LIST_NOTES), "stack text", empty="there are no notes")
