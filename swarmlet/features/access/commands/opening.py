"""Makes sure that a new credential works from other machines, or says that it does not.

A closed API is no reason to refuse a credential, since scripts use theirs on the node or through a tunnel.
"""

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

from swarmlet.cli.options import confirm, is_interactive
from swarmlet.client import ApiClient
from swarmlet.client.errors import ADDRESS_VARIABLE
from swarmlet.errors import ActionFailed, SwarmletError, escape_unprintable
from swarmlet.features.access.endpoints import GET_API_ADDRESSES
from swarmlet.features.access.schema.credentials import ApiAddressesView
from swarmlet.features.nodes.endpoints import CHANGE_SETTINGS
from swarmlet.features.nodes.schema.settings import SettingsChange
from swarmlet.model.quantities import format_name_list
from swarmlet.model.settings import OPEN_API_COMMAND

OPENING_WAIT_S = 5.0
"""How long the voters may take to report that they have followed `api.public`."""
POLL_INTERVAL_S = 0.2


@contextmanager
def preparing_api(client: ApiClient, kind: str) -> Iterator[None]:
    """Offer to open a closed API before the block prints a credential, and afterwards say where that works.

    The block always runs, because the credential exists already and cannot be shown again.
    """
    unknown = f"Whether the {kind} works from other machines is unknown"
    try:
        notes = list(_describe_reach(_open_on_request(client, kind), kind))
    except SwarmletError as error:
        notes = [f"{unknown}: {error}"]
    except KeyboardInterrupt:
        notes = [f"{unknown}."]
    yield
    for note in notes:
        print(escape_unprintable(note), file=sys.stderr)


def _open_on_request(client: ApiClient, kind: str) -> ApiAddressesView:
    """Return the API's addresses, once the voters have opened it if that is the cluster's or the user's choice."""
    view = client.call(GET_API_ADDRESSES)
    if not view.is_public and not view.addresses and is_interactive():
        try:
            confirm(f"The API is closed to other machines. Open it on every node, so that the {kind} works?", yes=False)
        except ActionFailed:
            return view
        client.call(CHANGE_SETTINGS, body=SettingsChange(values={"api.public": "true"}))
        view.is_public = True
    elif not view.is_public:
        return view

    deadline = time.monotonic() + OPENING_WAIT_S
    while view.closed_voters and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S)
        view = client.call(GET_API_ADDRESSES)
    return view


def _describe_reach(view: ApiAddressesView, kind: str) -> Iterator[str]:
    if view.addresses:
        yield f"Use it with {ADDRESS_VARIABLE}={','.join(view.addresses)}. A firewall must let that port through."
    else:
        yield f"The API is closed to other machines, so the {kind} works only on a node or through a tunnel."
    if view.closed_voters and view.is_public:
        names = format_name_list(view.closed_voters)
        yield f"The API is still closed on {names}. See 'swarmlet status', and remove api.listen from the node's file."
    elif view.closed_voters:
        yield f"Open it on every node with '{OPEN_API_COMMAND}'."
