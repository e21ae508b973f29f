"""The records of a DNS zone, and changes to its address records. Pure."""

from collections import defaultdict
from collections.abc import Collection, Iterable

from msgspec import Struct

ADDRESS_TYPES = ("A", "AAAA")
ALIAS_TYPES = ("CNAME", "ALIAS", "ANAME")


class Record(Struct, frozen=True):
    """A record at the provider. Its name has no final dot, and only an address record has its content."""

    name: str
    type: str
    content: str = ""
    ttl_s: int = 0


class Change(Struct, frozen=True):
    """The creation or removal of one address record."""

    name: str
    address: str
    is_removal: bool = False


class Zone:
    """The records of a zone, as the provider has listed them."""

    def __init__(self, apex: str, records: Iterable[Record]) -> None:
        self.apex = apex
        self._records = defaultdict[str, list[Record]](list)
        self._existing_names = {apex}
        """A name also exists if only names below it have records (RFC 4592)."""
        for record in records:
            self._records[record.name].append(record)
            # Any stack can cause a challenge record, which must not take a name from its wildcard for good.
            if not record.name.startswith("_acme-challenge."):
                self._existing_names.update(_list_ancestry(record.name))

    def select(self, name: str, types: Collection[str]) -> list[Record]:
        """Return a name's records of some types."""
        return [record for record in self._records.get(name, ()) if record.type in types]

    def list_addresses(self, name: str) -> set[str]:
        """Return the contents of a name's address records."""
        return {record.content for record in self.select(name, ADDRESS_TYPES)}

    def is_delegated(self, name: str) -> bool:
        """Return whether other name servers answer for a name."""
        return any(ancestor != self.apex and self.select(ancestor, ["NS"]) for ancestor in _list_ancestry(name))

    def find_wildcard(self, name: str) -> str:
        """Return the wildcard that gives a name its addresses, or "" if there is none."""
        encloser = next((ancestor for ancestor in _list_ancestry(name) if ancestor in self._existing_names), name)
        wildcard = f"*.{encloser}"
        return wildcard if encloser != name and self.select(wildcard, ADDRESS_TYPES + ALIAS_TYPES) else ""


def _list_ancestry(name: str) -> list[str]:
    """Return a name, its parent, and so on."""
    labels = name.split(".")
    return [".".join(labels[index:]) for index in range(len(labels))]
