"""Lists the standing conditions for `swarmlet status`. They may be intended, so they are notes and not problems."""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from math import inf

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.schema.services import ServiceView
from swarmlet.features.ingress.certificates.trust import judge_trust
from swarmlet.model.dns_names import DNS_NAMES
from swarmlet.model.ids import is_private_address
from swarmlet.model.policy import VulnerabilityAction
from swarmlet.model.quantities import format_name_list
from swarmlet.model.scans import DATABASE_AGE_MAX_S
from swarmlet.network.certificate_hosts import (
    ANY_HOST_NAME,
    explain_not_certifiable,
    list_stacks_by_host,
    select_certificates,
)
from swarmlet.workloads.admission.policies import vulnerabilities

NAMES_SHOWN_MAX = 3
LOOKUP_KEPT_S = 60.0
Resolver = Callable[[Sequence[str]], dict[str, set[str]]]
"""Looks up host names within a deadline, and blocks. It omits a name whose lookup has failed."""


class HostLookups:
    """The recent results of DNS lookups. The dashboard asks for the status every few seconds."""

    def __init__(self, resolve: Resolver) -> None:
        self._resolve = resolve
        self._lock = asyncio.Lock()
        self._hosts: Sequence[str] = ()
        self._addresses: dict[str, set[str]] = {}
        self._resolved_at = -inf

    async def resolve(self, hosts: Sequence[str]) -> Mapping[str, set[str]]:
        """Return the addresses of each host whose lookup has succeeded."""
        async with self._lock:
            if hosts and (hosts != self._hosts or time.monotonic() - self._resolved_at > LOOKUP_KEPT_S):
                self._addresses = await asyncio.to_thread(self._resolve, hosts)
                self._hosts = hosts
                self._resolved_at = time.monotonic()
            return {host: self._addresses[host] for host in hosts if host in self._addresses}


async def list_notes(
    snapshot: ClusterSnapshot, is_counted: Callable[[str], bool], services: Sequence[ServiceView], lookups: HostLookups
) -> list[str]:
    """Return the notes about the counted stacks, whose services are given."""
    stacks_by_host = list_stacks_by_host(snapshot.state)
    hosts = sorted(host for host, stacks in stacks_by_host.items() if any(map(is_counted, stacks)))
    notes = [
        _describe_unserved_routes(services),
        _describe_untrusted_certificates(snapshot, hosts),
        _describe_missing_database(snapshot, services),
    ]

    # Without a public address, nothing says where the records should point.
    ingress_addresses = _list_public_addresses(snapshot)
    if ingress_addresses and not snapshot.absences.lacks_quorum:
        # The records that the cluster keeps itself have problems of their own.
        managed_hosts = snapshot.state.tables[DNS_NAMES].objects
        public_hosts = [host for host in hosts if not explain_not_certifiable(host, by_dns=True)]
        resolved = await lookups.resolve([host for host in public_hosts if host not in managed_hosts])
        notes.append(_describe_dns_records(resolved, ingress_addresses))
    return list(filter(None, notes))


def _describe_unserved_routes(services: Sequence[ServiceView]) -> str:
    ids = [view.id for view in services if view.urls and view.status == "scaled to 0"]
    return f"Nothing serves the routes of {_format_names(ids)}, as the replica count is 0." if ids else ""


def _describe_untrusted_certificates(snapshot: ClusterSnapshot, hosts: Sequence[str]) -> str:
    if not snapshot.https_port:
        return ""
    certificates = select_certificates(snapshot.state, hosts, snapshot.now)
    untrusted_hosts = []
    for host in hosts:
        if host != ANY_HOST_NAME and judge_trust(certificates.get(host), snapshot.now).is_trusted is False:
            untrusted_hosts.append(host)
    if not untrusted_hosts:
        return ""
    return f"Browsers do not trust the certificate of {_format_names(untrusted_hosts)}. See 'swarmlet network cert ls'."


def _describe_missing_database(snapshot: ClusterSnapshot, services: Sequence[ServiceView]) -> str:
    """Describe a vulnerability database that is missing or stale, if a service's image would be scanned."""
    state = snapshot.state
    database = vulnerabilities.get_scanner_state(state).database
    if database is not None and snapshot.now <= database.built_at + DATABASE_AGE_MAX_S:
        return ""
    for view in services:
        is_ignored = vulnerabilities.get_vulnerability_policy(state, view.stack).action is VulnerabilityAction.IGNORE
        if not is_ignored and vulnerabilities.get_scan(state, view.image) is not None:
            cause = "the vulnerability database is outdated" if database else "there is no vulnerability database"
            return f"The images' vulnerabilities are unknown, as {cause}. See 'swarmlet image db --help'."
    return ""


def _list_public_addresses(snapshot: ClusterSnapshot) -> set[str]:
    """Return the public addresses of the members that serve the ingress, with their floating IPs."""
    addresses: set[str] = set()
    for node in snapshot.observed.nodes.values():
        if node.serves_ingress and snapshot.is_member(node.id):
            floating_ips = node.facts.vips if node.facts else {}
            addresses.update(node.public_addresses)
            addresses.update(address for address in floating_ips if not is_private_address(address))
    return addresses


def _describe_dns_records(resolved: Mapping[str, set[str]], ingress_addresses: set[str]) -> str:
    stray_hosts = [host for host, addresses in resolved.items() if not addresses or not addresses <= ingress_addresses]
    if not stray_hosts:
        return ""
    return (
        f"The DNS records of {_format_names(stray_hosts)} do not point to this cluster. "
        f"Unless a proxy forwards to it, point them to {_format_names(sorted(ingress_addresses))}."
    )


def _format_names(names: Sequence[str]) -> str:
    return format_name_list(names, NAMES_SHOWN_MAX)
