"""The names whose address records follow the health of the ingress nodes (`ingress.dns_hosts`)."""

from collections.abc import Iterable

from swarmlet.model.frozen import StoredModel
from swarmlet.model.texts import EncryptedText, PublicLocation, PublicPhrase

DNS_NAMES = "dns-names/"
DNS_NAMES_LEVEL = 5
DNS_HOSTS_SETTING = "ingress.dns_hosts"
RECORD_TTL_S = 60


class DnsName(StoredModel, key=DNS_NAMES + "{name}"):
    """A host or a wildcard, and the address records that the cluster owns there."""

    name: PublicLocation
    addresses: tuple[PublicLocation, ...] = ()
    """An address is stored before its record is created, and until the record is gone, so it outlives its node."""
    removed_at: float = 0.0
    """The Unix time at which an address last left the records. Resolvers keep it for the TTL."""
    note: PublicPhrase = ""
    problem: EncryptedText = ""


def find_domain(name: str, patterns: Iterable[str]) -> str:
    """Return the domain of the most specific pattern that matches a name, or "" if none does.

    `*.example.org` matches the names of any depth below that domain, and `example.org` only itself.
    """
    domains = []
    for pattern in patterns:
        if name == pattern or (pattern.startswith("*.") and name.endswith(pattern[1:])):
            domains.append(pattern.removeprefix("*."))
    return max(domains, key=len, default="")
