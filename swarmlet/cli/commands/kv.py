"""`swarmlet kv`: small values in the cluster's store. A value is printed and taken as it is, byte by byte."""

import secrets
import sys
from typing import Annotated

import typer

from swarmlet.api.schema import KeyListing, KeyView, WriteReply
from swarmlet.cli.client import ApiClient, path_to
from swarmlet.cli.output import report, show_table

kv_app = typer.Typer(no_args_is_help=True, help="Keep small values in the cluster's store, with revisions.")

KeyArgument = Annotated[str, typer.Argument(metavar="KEY", help="May contain slashes.")]
RevisionOption = Annotated[
    int | None,
    typer.Option("--revision", min=0, help="Only if it was written at this store revision; 0: only if it is new."),
]


@kv_app.command("get")
def get(
    key: KeyArgument,
    linearizable: Annotated[bool, typer.Option(help="With every write that was acknowledged before.")] = True,
) -> None:
    """Print a value."""
    consistency = "linearizable" if linearizable else "local"
    value = b"".join(ApiClient.from_environment().parts(path_to("kv", key), consistency=consistency))
    sys.stdout.buffer.write(value + (b"\n" if sys.stdout.isatty() else b""))
    sys.stdout.buffer.flush()


@kv_app.command("put")
def put(
    key: KeyArgument,
    value: Annotated[str, typer.Argument(metavar="VALUE", help="The value, or - to read it from standard input.")],
    revision: RevisionOption = None,
) -> None:
    """Write a value."""
    content = sys.stdin.buffer.read() if value == "-" else value.encode(errors="surrogateescape")
    _write("PUT", key, content, revision)


@kv_app.command("delete")
def delete(key: KeyArgument, revision: RevisionOption = None) -> None:
    """Delete a value; one that is not there is no error."""
    _write("DELETE", key, None, revision)


@kv_app.command("list")
def list_keys(prefix: Annotated[str, typer.Argument(metavar="PREFIX", help="Only keys that begin so.")] = "") -> None:
    """The keys, with the size and the store revision of their values."""
    client = ApiClient.from_environment()
    found: list[KeyView] = []
    more = True
    while more:
        page = client.get("/v1/kv", KeyListing, prefix=prefix, after=found[-1].key if found else None)
        found += page.items
        more = page.more
    show_table(found, "key bytes=size_bytes revision")


def _write(method: str, key: str, content: bytes | None, revision: int | None) -> None:
    # The request id makes it safe to try the next address when one does not answer.
    headers = {"Swarmlet-Request": f"cli-{secrets.token_hex(8)}:1"}
    client, query = ApiClient.from_environment(), {"revision": revision}
    reply = client.request(method, path_to("kv", key), WriteReply, query=query, content=content, headers=headers)
    report(reply, f"{key}: store revision {reply.revision}")
