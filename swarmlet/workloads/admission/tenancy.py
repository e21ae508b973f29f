"""Tenant isolation: stop a stack-scoped deployer from using other stacks' networks, volumes, hosts or capacity.

- An existing volume belongs to the stack that it was created for, even after that stack is removed.
- A network or a new volume belongs to the stack whose name prefixes it (`shop_data`), unless another tenant's stack
  already uses it.
- An ingress host belongs to the stacks that serve it, by name or by wildcard.
- A shared ingress middleware can filter other stacks' requests, so only a cluster-wide deployer may define one.
- Network file systems are not allowed: their server trusts the node, which mounts them as root.
- A required anti-affinity also keeps the other service off nodes, so it may name only the deployer's own stacks.
- A pushed image belongs to the stack in its name. A user who may pull it may deploy it.
- A stack keeps the resources that it already uses, so a cluster-wide deployer can grant access by deploying it once.

Access to the hosts (privileges, host paths, host networks) is covered by the security policies.
"""

import re
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from swarmlet.model.access import Permission, Principal
from swarmlet.model.ids import NAME_CHARACTERS_MAX
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import is_pushed, owning_stack
from swarmlet.model.objects import SERVICES, STACKS, Service
from swarmlet.model.releases.tolerant_decoding import decode_tolerantly
from swarmlet.model.spec import MountKind, StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Put, Transaction
from swarmlet.model.volume_claims import SLOT_PLACEHOLDER
from swarmlet.workloads.admission.refusals import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.admission.volumes import find_volumes_named

# The kinds of shared resources, worded as they appear in messages.
NETWORK = "network"
VOLUME = "volume"
HOST = "ingress host"
PRIORITY = "priority"
SHARE = "network file system"
ANTI_AFFINITY = "anti-affinity to"
IMAGE = "image"
MIDDLEWARE = "shared middleware"
COMPOSE_KEYS = {
    MIDDLEWARE: "x-swarmlet.middlewares",
    NETWORK: "networks",
    VOLUME: "volumes",
    SHARE: "volumes",
    HOST: "x-swarmlet.ingress",
    PRIORITY: "x-swarmlet.priority",
    ANTI_AFFINITY: "x-swarmlet",
    IMAGE: "image",
}
"""The Compose key to which a refusal about each kind of resource points."""
FOREIGN_NAME = "it may be another stack's; declare one without `name` and `external`"
NEVER_ALLOWED = {
    PRIORITY: "it would preempt tasks of other stacks; write 0 or less",
    SHARE: "it may hold another stack's files; remove `driver_opts`",
    MIDDLEWARE: "routes of other stacks could depend on it; write its keys in the route",
}
"""The kinds of resources that only a cluster-wide deployer may add, each with the reason and the remedy."""


class SharedResource(NamedTuple):
    """A resource that a service uses and whose name is global to the cluster."""

    kind: str
    name: str
    options: str = ""
    """Settings that are part of its identity but are never shown, such as mount options with a password."""


def check_tenant_isolation(state: ClusterState, principal: Principal, transaction: Transaction) -> Transaction:
    """Return the transaction unchanged, or raise `AdmissionError` if it uses resources of another tenant's stacks."""
    if _is_cluster_wide_deployer(principal):
        return transaction
    tenancy = _Tenancy(state, principal)
    refusals = []
    for service in _decode_written_services(state, transaction):
        for resource in sorted(set(_list_resources(service))):
            why = tenancy.denial_reason(service.stack, resource)
            if not why:
                continue
            message = (
                f"{principal.name} may not use the {resource.kind} '{resource.name or '*'}' in '{service.id}': {why}, "
                "or have a cluster-wide deployer deploy this once"
            )
            key = COMPOSE_KEYS[resource.kind]
            refusals.append(AdmissionRefusal("other-stack", service.key, message, RefusalKind.FORBIDDEN, key=key))
    if refusals:
        raise AdmissionError(*refusals)
    return transaction


def check_certificate_hosts(
    state: ClusterState, principal: Principal, stack: StackSpec, names: Collection[str]
) -> None:
    """Raise `AdmissionError` unless every certificate host in `names` belongs to this stack alone."""
    if _is_cluster_wide_deployer(principal) or not names:
        return
    tenancy = _Tenancy(state, principal)
    own_hosts = set()
    for service in stack.services.values():
        for route in service.ingress:
            own_hosts.add(route.host)

    for name in names:
        if name not in own_hosts or tenancy.is_foreign_host(name):
            message = (
                f"{principal.name} may not supply a certificate for {name}, which is not a host of this stack "
                "alone: have an operator run 'swarmlet network cert import'"
            )
            raise AdmissionError(AdmissionRefusal("other-stack", STACKS + stack.name, message, RefusalKind.FORBIDDEN))


def may_create_volume(state: ClusterState, principal: Principal, stack: str, name: str) -> bool:
    """Return whether a deployer may create a volume by hand.

    A volume with a name that another stack is going to use would receive that stack's data.
    """
    if _is_cluster_wide_deployer(principal):
        return True
    declared_name, _, _ = name.partition("~")  # `shop_data~2` is the second replica's copy of `shop_data`
    return not _Tenancy(state, principal).denial_reason(stack, SharedResource(VOLUME, declared_name))


def may_pull_image(principal: Principal, stack: str, name: str) -> bool:
    """Return whether a deployer of `stack` may run an image. It does not depend on whether the image exists."""
    image = ImageReference.parse(name)
    if image is None or not is_pushed(image.repository) or _is_cluster_wide_deployer(principal):
        return True
    owner = owning_stack(image.repository)
    return owner == stack or principal.has_permission(Permission.INSPECT, owner)


def _is_cluster_wide_deployer(principal: Principal) -> bool:
    return principal.has_permission(Permission.DEPLOY)  # without a stack, this asks about the whole cluster


class _Tenancy:
    """The shared resources in use, as seen by one deployer. A stack is "foreign" if that user may not deploy it."""

    def __init__(self, state: ClusterState, principal: Principal) -> None:
        self._state = state
        self._principal = principal
        self._foreign_stacks = {str(stack) for stack in state.stacks if not self._may_deploy(stack)}
        self._uses: set[tuple[str, SharedResource]] = set()
        """(stack, resource) for each resource that a deployed service uses."""
        self._foreign_hosts: set[str] = set()
        for stored in state.services.values():
            stack = stored.value.stack
            for resource in _list_resources(stored.value):
                self._uses.add((stack, resource))
                if resource.kind == HOST and stack in self._foreign_stacks:
                    self._foreign_hosts.add(resource.name)

    def denial_reason(self, stack: str, resource: SharedResource) -> str:
        """Return why the deployer may not use a resource in a stack, or an empty string if it may."""
        # A stack keeps the resources that it already uses. A cluster-wide deployer can thus grant access to a resource
        # by deploying the stack once.
        if (stack, resource) in self._uses:
            return ""
        if resource.kind == IMAGE:
            is_allowed = may_pull_image(self._principal, stack, resource.name)
            return "" if is_allowed else "it is another stack's; ask for the permission 'inspect' on that stack"
        if resource.kind in NEVER_ALLOWED:
            return NEVER_ALLOWED[resource.kind]
        if resource.kind == ANTI_AFFINITY:
            target_stack, _, _ = resource.name.partition(".")
            is_own = self._may_deploy(target_stack)
            return "" if is_own else "it would keep that service off nodes; write `required: false`"
        if resource.kind == VOLUME:
            return self._volume_denial_reason(resource)
        if resource.kind == HOST:
            return self._host_denial_reason(resource.name)
        return "" if self._owns(resource) else FOREIGN_NAME

    def is_foreign_host(self, host: str) -> bool:
        """Return whether a host name or wildcard overlaps with one that a foreign stack serves."""
        return any(_matches_host(other, host) or _matches_host(host, other) for other in self._foreign_hosts)

    def _volume_denial_reason(self, volume: SharedResource) -> str:
        # An existing volume belongs to the stack that it was created for, whatever its name.
        for existing in find_volumes_named(self._state, volume.name):
            if not self._may_deploy(existing.stack):
                return FOREIGN_NAME
        if volume.name in self._state.volumes:
            return ""

        # A new volume belongs to the stack whose name precedes an underscore in its name. If an underscore followed the
        # placeholder for the replica number, that owner would differ from replica to replica.
        text_after_slot = "".join(SLOT_PLACEHOLDER.split(volume.name)[1:])
        if "_" in text_after_slot:
            return "a replica's volume may be another stack's; write no `_` after {{.Task.Slot}}"
        return "" if self._owns(volume) else FOREIGN_NAME

    def _host_denial_reason(self, host: str) -> str:
        if not host or host.startswith("*"):
            return "it would get requests for other stacks; write a whole host name"
        return "another stack serves that host; write another host" if self.is_foreign_host(host) else ""

    def _owns(self, resource: SharedResource) -> bool:
        """Return whether the name of a network or new volume belongs to a stack that the deployer may deploy."""
        # A name that a foreign stack already uses is that stack's, whatever its prefix.
        for stack, used_resource in self._uses:
            if stack in self._foreign_stacks and _may_be_same(resource, used_resource):
                return False

        # Stack names may contain underscores, so `a_b_data` could belong to `a_b` or to `a`. The longer name wins.
        name_start = resource.name[: NAME_CHARACTERS_MAX + 1]  # the longest possible stack name and its underscore
        prefixes = [resource.name[:end] for end, letter in enumerate(name_start) if letter == "_"]
        for stack in sorted(prefixes, key=len, reverse=True):
            if stack in self._foreign_stacks:
                return False
            if self._may_deploy(stack):
                return True
        return False

    def _may_deploy(self, stack: str) -> bool:
        return self._principal.has_permission(Permission.DEPLOY, stack)


def _may_be_same(one: SharedResource, other: SharedResource) -> bool:
    """Return whether two names can mean the same resource. `{{.Task.Slot}}` in a name stands for any number."""
    if one.kind != other.kind:
        return False
    has_placeholder = SLOT_PLACEHOLDER.search(one.name) or SLOT_PLACEHOLDER.search(other.name)
    if not has_placeholder:
        return one == other
    return _zero_numbers(one.name) == _zero_numbers(other.name)


def _zero_numbers(name: str) -> str:
    """Replace each number and slot placeholder with 0, so that names which differ only in those compare equal."""
    return re.sub("[0-9]+", "0", SLOT_PLACEHOLDER.sub("0", name))


def _matches_host(pattern: str, host: str) -> bool:
    """Return whether a route's host pattern matches a host: empty for any, the same name, or `*.` and its parent."""
    _, _, parent_domain = host.partition(".")
    return pattern in ("", host, f"*.{parent_domain}")


def _list_resources(service: Service) -> Iterator[SharedResource]:
    """Yield the cluster-wide resources that a service uses."""
    spec = service.spec
    yield SharedResource(IMAGE, spec.template.image)
    for name in (*service.networks, *spec.fixed_addresses):
        yield SharedResource(NETWORK, name)

    for mount in spec.template.mounts:
        if mount.kind is MountKind.VOLUME and mount.source:
            yield SharedResource(VOLUME, mount.source)
        if mount.is_shared:
            options = mount.driver_options
            yield SharedResource(SHARE, options.get("device", ""), f"{options['type']} {options.get('o', '')}")

    for route, _ in spec.served_routes:
        yield SharedResource(HOST, route.host)
    for name, middleware in spec.middlewares.items():
        yield SharedResource(MIDDLEWARE, name, middleware.model_dump_json())

    for affinity in spec.placement.affinities:
        if affinity.anti and affinity.required:
            yield SharedResource(ANTI_AFFINITY, affinity.service)
    if spec.priority > 0:
        yield SharedResource(PRIORITY, str(spec.priority))


def _decode_written_services(state: ClusterState, transaction: Transaction) -> Iterable[Service]:
    """Yield the services that a transaction writes."""
    for operation in transaction.operations:
        if isinstance(operation, Put) and operation.key.startswith(SERVICES):
            decoded = decode_tolerantly(Service, operation.value, state.resolve_reference)
            assert decoded.value is not None and not decoded.problem, "this release has just encoded it"
            yield decoded.value
