"""Admission rules that keep other stacks away from clones.

- While a stack has previews, their stack names and host names are reserved, whether or not the pull request exists.
  Reviewers trust the URL that the forge shows. A host name is reserved under any domain, since the domain can change.
- No other stack uses a volume or network of a clone until its sanitizer has succeeded.
"""

import re
from collections.abc import Iterator

from swarmlet.model.git import GIT_SOURCES
from swarmlet.model.host_names import format_stack_label
from swarmlet.model.ids import StackName, stack_of
from swarmlet.model.objects import SERVICES, STACKS
from swarmlet.model.spec import MountKind
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission.change import AdmissionReview
from swarmlet.workloads.admission.ingress import new_ingress_locations
from swarmlet.workloads.admission.ports import INGRESS
from swarmlet.workloads.admission.refusals import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.admission.volumes import find_volumes_named

RESERVED = "preview-name"


def check_preview_names(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject a new stack or route whose name is reserved for the previews of another stack."""
    state = review.state
    deployed = review.change.deployed_stack
    sources = _list_stacks_with_previews(state)
    if not sources:
        return
    locations = new_ingress_locations(review)
    for source in sources:
        if source == review.context.preview_of:
            continue
        if deployed and deployed not in state.stacks and _is_preview_name(deployed, source):
            message = f"the name {deployed} is reserved for a preview of {source}: choose another name"
            yield AdmissionRefusal(RESERVED, STACKS + deployed, message, RefusalKind.CONFLICT)
        for service, location in locations:
            if _is_preview_host(location.host, source) and not _is_preview(state, stack_of(service), source):
                message = (
                    f"'{service}' cannot serve {location.host}, which is reserved for a preview: write another host"
                )
                yield AdmissionRefusal(RESERVED, SERVICES + service, message, RefusalKind.CONFLICT, key=INGRESS)


def check_follow_names(state: ClusterState, stack: StackName, *, has_previews: bool) -> None:
    """Raise `AdmissionError` if a stack cannot follow a repository, because its or its previews' names are taken."""
    for source in _list_stacks_with_previews(state):
        if source == stack:
            continue
        if _is_preview_name(stack, source):
            raise _refuse_follow(stack, f"its name is reserved for a preview of {source}: choose another name")
        # The previews of `my_shop` and `my-shop` would have the same hosts.
        shares_hosts = _is_preview_host(f"{stack}-pr-1", source) or _is_preview_host(f"{source}-pr-1", stack)
        if has_previews and shares_hosts:
            raise _refuse_follow(stack, f"its previews would have the hosts of those of {source}: choose another name")
    if not has_previews:
        return
    for stored in state.services.values():
        service = stored.value
        if _is_preview(state, service.stack, stack):
            continue
        for route, _ in service.spec.served_routes:
            if _is_preview_host(route.host, stack):
                raise _refuse_follow(stack, f"another stack serves {route.host}, a preview's host: remove that route")


def check_unsanitized_clones(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    """Reject a service that would reach the data of a clone whose sanitizer has not succeeded."""
    state = review.state
    clones = {name for name, stored in state.clones.items() if stored.value.is_unsanitized}
    if not clones:
        return
    owners_by_network: dict[str, str] = {}
    for stored in state.services.values():
        if stored.value.stack in clones:
            own_networks = stored.value.networks.keys() - stored.value.spec.unlisted_networks
            owners_by_network |= dict.fromkeys(own_networks, stored.value.stack)
    for id_, spec in review.change.services.items():
        owners = {owners_by_network[network] for network in spec.networks if network in owners_by_network}
        for mount in spec.template.mounts:
            if mount.kind is MountKind.VOLUME and mount.source:
                owners.update(volume.stack for volume in find_volumes_named(state, mount.source))
        for clone in sorted((owners & clones) - {stack_of(id_)}):
            message = f"'{id_}' uses a volume or network of the clone {clone}: wait until its sanitizer has succeeded"
            yield AdmissionRefusal("unsanitized-clone", SERVICES + id_, message, RefusalKind.CONFLICT)


def _list_stacks_with_previews(state: ClusterState) -> list[str]:
    sources = state.tables[GIT_SOURCES].objects
    return [stack for stack, stored in sources.items() if stored.value.options.previews is not None]


def _is_preview(state: ClusterState, stack: str, source: str) -> bool:
    return stack in state.clones and state.clones[stack].value.preview_of == source


def _is_preview_name(stack: str, source: str) -> bool:
    number = stack.removeprefix(f"{source}-pr-")
    return number != stack and number.isdecimal()


def _is_preview_host(host: str, source: str) -> bool:
    """Return whether a host name begins like `shop-pr-12` or `shop-pr-12-api-shop-example`."""
    label = format_stack_label(host.partition(".")[0])
    rest = label.removeprefix(f"{format_stack_label(source)}-pr-")
    return rest != label and re.fullmatch(r"[0-9]+(-.*)?", rest) is not None


def _refuse_follow(stack: StackName, why: str) -> AdmissionError:
    message = f"{stack} cannot follow a repository like that, because {why}"
    return AdmissionError(AdmissionRefusal(RESERVED, GIT_SOURCES + stack, message, RefusalKind.CONFLICT))
