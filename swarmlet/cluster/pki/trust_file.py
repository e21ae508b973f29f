"""`trust.json` in the data directory: this node's certificate, and whom it trusts.

A node has to judge peers before it has the log. The answer to its join seeds the file; later it follows the log.
"""

from pathlib import Path
from typing import Self

from swarmlet._util.atomic_file import write_atomically
from swarmlet.cluster.pki.roots import roots_of
from swarmlet.cluster.pki.trust import TrustedNodes
from swarmlet.errors import SwarmletError
from swarmlet.model.frozen import Frozen
from swarmlet.model.identity import NodeIdentity
from swarmlet.model.state import ClusterState

TRUST_FILE = "trust.json"
RECOVERY_PURPOSE = "key of the root"


class BadTrustFile(SwarmletError):
    """The file can't be read or written."""


class CaRecovery(Frozen):
    """Left by `swarmlet cluster ca recover`. Without a leader a voter can't apply its log, so it needs the root
    at hand."""

    until: float
    root: str
    cross_signed: tuple[str, ...]
    wrapped_key: str
    """For this node's key, in base64."""


class TrustBundle(Frozen):
    revision: int = 0
    """Of the store, when it said all this. An older state changes nothing here."""
    identities: tuple[NodeIdentity, ...] = ()
    roots: tuple[str, ...] = ()
    """As PEM; the one that signs comes first."""
    certificate: str = ""
    """This node's chain, as PEM."""
    former_certificate: str = ""
    recovery: CaRecovery | None = None

    def following(self, state: ClusterState) -> Self:
        trusted = TrustedNodes.of(state)
        return self.model_copy(
            update={
                "revision": state.revision,
                "identities": tuple(trusted.identities.values()),
                "roots": tuple(each.value.certificate for each in roots_of(state)),
            }
        )

    @property
    def trusted(self) -> TrustedNodes:
        return TrustedNodes({each.node: each for each in self.identities})


def load_trust(data_dir: Path) -> TrustBundle:
    """Read the bundle, which is empty on a host that is not a member. Raises `BadTrustFile`."""
    path = data_dir / TRUST_FILE
    try:
        return TrustBundle.model_validate_json(path.read_bytes())
    except FileNotFoundError:
        return TrustBundle()
    except OSError as error:
        raise BadTrustFile(f"{path} can't be read: {error.strerror}") from error
    except ValueError as error:
        raise BadTrustFile(f"{path} is damaged: delete it and run `swarmlet join` with a new token") from error


def save_trust(data_dir: Path, bundle: TrustBundle) -> None:
    """Raises `BadTrustFile`."""
    try:
        write_atomically(data_dir / TRUST_FILE, bundle.model_dump_json(exclude_defaults=True).encode())
    except OSError as error:
        raise BadTrustFile(f"{data_dir / TRUST_FILE} can't be written: {error.strerror}") from error
