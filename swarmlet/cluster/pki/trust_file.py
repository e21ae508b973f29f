"""The `trust.json` file in the data directory, which holds this node's certificate and its trusted roots and peers.

A node must authorize peers before it has the Raft log. The join response seeds the file, and later it tracks the log.
"""

from pathlib import Path
from typing import Self

from pydantic import ValidationError

from swarmlet._util.atomic_file import write_atomically
from swarmlet.cluster.pki.roots import list_root_cas
from swarmlet.cluster.pki.trust import TrustedNodes
from swarmlet.errors import SwarmletError, quote_for_message
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.identity import NodeIdentity
from swarmlet.model.state import ClusterState

TRUST_FILE = "trust.json"
RECOVERY_PURPOSE = "key of the root"
"""The label under which `CaRecovery.wrapped_key` is wrapped and unwrapped."""


class BadTrustFile(SwarmletError):
    """The trust file cannot be read or written."""


class CaRecovery(FrozenModel):
    """A temporary copy of the root CA, written by `swarmlet cluster ca recover`.

    Without a leader, a voter cannot apply its log to get the root.
    """

    until: float
    """The Unix time until which this voter reissues the expired certificates of other members."""
    root: str
    cross_signed: tuple[str, ...]
    wrapped_key: str
    """The root's private key, wrapped for this node, in base64."""


class TrustBundle(FrozenModel):
    """A node's certificate, with the root CAs and node identities that it trusts."""

    revision: int = 0
    """The store revision that the bundle reflects. Older states are ignored."""
    identities: tuple[NodeIdentity, ...] = ()
    roots: tuple[str, ...] = ()
    """PEM, signing root first."""
    certificate: str = ""
    """This node's chain, as PEM."""
    former_certificate: str = ""
    """The certificate before the last renewal, as a fallback in case the new one turns out not to be valid yet."""
    recovery: CaRecovery | None = None
    is_reported_removed: bool = False
    """A voter has told this node that it was removed. The log entry that says so may never reach it."""

    def updated_from_state(self, state: ClusterState) -> Self:
        """Return a copy with the revision, identities and roots of a cluster state."""
        trusted = TrustedNodes.from_state(state)
        return self.model_copy(
            update={
                "revision": state.revision,
                "identities": tuple(trusted.identities.values()),
                "roots": tuple(root.value.certificate for root in list_root_cas(state)),
            }
        )

    @property
    def trusted_nodes(self) -> TrustedNodes:
        """The bundle's node identities, indexed by node ID."""
        return TrustedNodes({identity.node: identity for identity in self.identities})


def load_trust_bundle(data_dir: Path) -> TrustBundle:
    """Read the bundle, which is empty on a host that is not a member. Raises `BadTrustFile`."""
    path = data_dir / TRUST_FILE
    try:
        return TrustBundle.model_validate_json(path.read_bytes())
    except FileNotFoundError:
        return TrustBundle()
    except OSError as error:
        raise BadTrustFile(f"{path} can't be read: {error.strerror}") from error
    except ValidationError as error:
        raise BadTrustFile(_describe_unreadable(path, error)) from error


def _describe_unreadable(path: Path, error: ValidationError) -> str:
    fault = error.errors(include_url=False, include_input=False)[0]
    # A failing disk does not produce a well-formed object.
    if fault["loc"]:
        field = quote_for_message(".".join(map(str, fault["loc"])))
        return (
            f"{path} is in the format of another version of swarmlet (at {field}), and was left unchanged. "
            "Run the version that wrote it."
        )
    return (
        f"{path} is damaged. On a voter, move it away and run `swarmlet cluster ca recover`, which rebuilds it from "
        "the log. On a worker, move it away and run `swarmlet join` with a new token."
    )


def save_trust_bundle(data_dir: Path, bundle: TrustBundle) -> None:
    """Write the trust bundle atomically. Raises `BadTrustFile`."""
    try:
        write_atomically(data_dir / TRUST_FILE, bundle.model_dump_json(exclude_defaults=True).encode())
    except OSError as error:
        raise BadTrustFile(f"{data_dir / TRUST_FILE} can't be written: {error.strerror}") from error
