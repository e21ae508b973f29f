"""`swarmlet dashboard`: open the web dashboard, logged in."""

import os
import socket
import sys
import threading
from typing import Annotated

import typer

from swarmlet.cli.options import CONTEXT
from swarmlet.errors import ActionFailed, escape_unprintable
from swarmlet.model.quantities import format_duration

app = typer.Typer()


@app.command()
def dashboard(
    port: Annotated[
        int | None,
        typer.Option(min=0, max=65_535, help="Always use a tunnel, on this local port. 0 picks a free port."),
    ] = None,
    no_browser: Annotated[bool, typer.Option("--no-browser", help="Only print the link.")] = False,
) -> None:
    """Open the web dashboard in a browser.

    The link logs in once, with your credential. If a browser cannot reach the node or would not trust its certificate,
    as with an ssh:// context, the command runs a tunnel on 127.0.0.1 until Ctrl-C.
    """
    import asyncio

    from swarmlet.features.dashboard.client import DashboardClient

    client = DashboardClient.from_environment(CONTEXT.get())
    address, link = client.create_link()
    if port is None and (url := client.find_direct_url(address, link)):
        _print_link(url + link.path, link.ttl_s)
        if not no_browser:
            _open_browser(url + link.path)
        return

    try:
        listener = socket.create_server(("127.0.0.1", port or 0))
    except OSError as error:
        raise ActionFailed("CannotListen", f"{error.strerror}: choose another --port") from None
    url = f"http://127.0.0.1:{listener.getsockname()[1]}{link.path}"
    _print_link(url, link.ttl_s)
    _print_note(f"Forwarding to {address.text} until Ctrl-C.")
    if not no_browser:  # some launchers return only when the browser exits
        threading.Thread(target=_open_browser, args=[url], name="browser", daemon=True).start()
    asyncio.run(client.serve_tunnel(listener, address, _print_note))


def _print_link(url: str, ttl_s: float) -> None:
    print(url, flush=True)
    _print_note(f"This link logs in once, within {format_duration(ttl_s)}.")


def _print_note(text: str) -> None:
    print(escape_unprintable(text), file=sys.stderr)


def _open_browser(url: str) -> None:
    import webbrowser

    # Without a desktop, `webbrowser` would start a text browser, which cannot run the dashboard.
    if sys.platform == "darwin" or any(map(os.environ.get, ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY"))):
        webbrowser.open(url)
