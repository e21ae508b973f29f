"""Summarises the problems of the followed names, for `status` and for the alert."""

from collections import defaultdict

from swarmlet.model.dns_names import DNS_NAMES
from swarmlet.model.quantities import format_name_list
from swarmlet.model.state import ClusterState

SHOWN_MAX = 3


def list_dns_problems(state: ClusterState) -> list[str]:
    """Return a message for each of the first few distinct problems."""
    names_by_problem = defaultdict[str, list[str]](list)
    for name, stored in sorted(state.tables[DNS_NAMES].objects.items()):
        if stored.value.problem:
            names_by_problem[stored.value.problem].append(name)
    return [
        f"the DNS records of {format_name_list(names, SHOWN_MAX)} do not follow the nodes: {problem}"
        for problem, names in list(names_by_problem.items())[:SHOWN_MAX]
    ]
