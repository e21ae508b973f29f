"""Find what keeps a version 1 state from being converted. The commands in the messages are those of version 1."""

from collections import defaultdict
from collections.abc import Iterator

from swarmlet.migrations.v1.config import list_setting_obstacles
from swarmlet.migrations.v1.state_objects import STACK_REVISIONS, Plain, PlainObjects
from swarmlet.migrations.v1.state_volumes import is_unfinished
from swarmlet.model.backups import STACK_SETTINGS
from swarmlet.model.clone_purposes import ClonePurpose, find_reserved_purpose
from swarmlet.model.git import GIT_SOURCES
from swarmlet.model.machines import NODE_POOLS
from swarmlet.model.objects import SERVICES
from swarmlet.model.policy import CLUSTER_SCOPE, POLICIES
from swarmlet.model.settings import SETTINGS
from swarmlet.model.volumes import VOLUME_OPERATIONS, VOLUMES

REMOVED_PROVIDERS = ("libvirt", "standby")


def find_removed_features(objects: PlainObjects) -> Iterator[str]:
    """Yield a message for each use of a removed feature whose loss would matter."""
    for policy in objects[POLICIES].values():
        yield from _find_rules(policy)
    for id_, service in objects[SERVICES].items():
        for feature in _find_spec_features(service["spec"]):
            yield (
                f"The service {id_} uses {feature}, which this version lacks. "
                f"Remove that from its Compose file, and deploy {service['stack']}."
            )
    for name, pool in objects[NODE_POOLS].items():
        if pool["provider"] in REMOVED_PROVIDERS:
            yield (
                f"The pool {name} uses the provider {pool['provider']}, which this version lacks. "
                f"Remove it with 'swarmlet machine pool rm {name}'."
            )
    for stack, source in objects[GIT_SOURCES].items():
        if source["options"].get("redeploy_interval_s"):
            yield (
                f"The stack {stack} is deployed again at intervals, which image updates replace in this version. "
                f"Run 'swarmlet stack follow' for {stack} again, without --redeploy-every."
            )
    for key, setting in objects[SETTINGS].items():
        for message in list_setting_obstacles({key: setting["value"]}):
            yield f"{message} It is a cluster setting, which 'swarmlet cluster settings unset {key}' removes."


def find_unsettled(objects: PlainObjects) -> Iterator[str]:
    """Yield a message for each thing that a running cluster should settle first, since a conversion would alter it."""
    restored_stacks = set[str]()
    for revision in objects[STACK_REVISIONS].values():
        if revision.get("pending") == "restore":
            restored_stacks.add(revision["stack"])
    for volume in objects[VOLUMES].values():
        if volume.get("is_awaiting_restore"):
            restored_stacks.add(volume["stack"])
    for stack in sorted(restored_stacks):
        yield f"The data of {stack} is being restored. Wait until 'swarmlet volume ls' shows that this has ended."

    for operation in objects[VOLUME_OPERATIONS].values():
        is_test = find_reserved_purpose(operation["stack"]) is ClonePurpose.BACKUP_TEST
        is_reported = operation["stack"] in restored_stacks or is_test
        if is_unfinished(operation) and operation["kind"] in ("move", "failover", "restore") and not is_reported:
            volume_name = operation["volumes"][0]["name"]
            yield (
                f"A {operation['kind']} of the volume {volume_name} is in progress. "
                f"Wait until it has ended, or run 'swarmlet volume cancel {volume_name}'."
            )
    yield from _find_backup_disagreements(objects)


def _find_rules(policy: Plain) -> Iterator[str]:
    scope = policy["scope"]
    owner = "the cluster" if scope == CLUSTER_SCOPE else scope
    option = "" if scope == CLUSTER_SCOPE else f" --stack {scope}"
    for rule in policy.get("rules", ()):
        if rule["expression"].strip() != "true":  # that one admits everything
            yield (
                f"The policy of {owner} has the CEL rule {rule['name']}, which this version cannot enforce. "
                f"Enforce it in another way, and remove it with 'swarmlet policy rm-rule {rule['name']}{option}'."
            )


def _find_spec_features(spec: Plain) -> Iterator[str]:
    if any("canary" in route.get("policy", {}) for route in spec.get("ingress", ())):
        yield "a route's canary"
    for name, middleware in spec.get("middlewares", {}).items():
        if middleware.get("rewrites") or middleware.get("regex_redirects"):
            yield f"a rewrite or a redirect in the shared middleware {name}"
    autoscale = spec.get("autoscale", {})
    for direction in ("scale_up", "scale_down"):
        if autoscale.get(direction, {}).get("select") == "disabled":
            yield f"a disabled {direction}"


def _find_backup_disagreements(objects: PlainObjects) -> Iterator[str]:
    policies_by_stack = defaultdict[str, list[Plain]](list)
    for service in objects[SERVICES].values():
        for options in service["spec"].get("volume_options", {}).values():
            if "backup" in options:
                policies_by_stack[service["stack"]].append(options["backup"])
    for stack, policies in policies_by_stack.items():
        differing_keys = []
        for field, compose_key in STACK_SETTINGS.items():
            if any(policy.get(field) != policies[0].get(field) for policy in policies):
                differing_keys.append(compose_key)
        if differing_keys:
            yield (
                f"The volumes of {stack} differ in their backups' {', '.join(differing_keys)}, and this version backs "
                f"them up together. Give them the same values in the Compose file, and deploy {stack}."
            )
