"""All keys of a Compose file as rows of one table, with what may stand below a key without support."""

from dataclasses import dataclass

from swarmlet.workloads.compose.keys import KeySupport
from swarmlet.workloads.compose.top_level import KEYS


@dataclass(frozen=True, slots=True)
class Row:
    path: str
    support: KeySupport
    why: str = ""
    is_part: bool = False
    """Shares the fate of the key above it."""

    @property
    def key(self) -> str:
        return self.path.rpartition(".")[2]

    @property
    def parent(self) -> str:
        return self.path.rpartition(".")[0]


ROWS = [
    Row(path + part, key.support, key.why, is_part=bool(part))
    for path, key in KEYS.items()
    for part in ("", *key.parts)
]
