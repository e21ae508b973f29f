"""Convert the service specs and task templates of version 1, and the revision hashes that follow from them.

A converted template equals the one that a deploy makes of the same files, so that such a deploy replaces no task. Most
templates keep their encoding, and so their hash. The others get a new hash in every object that names them.
"""

import hashlib
from collections.abc import Iterator
from functools import partial
from typing import Any

import msgpack

from swarmlet.migrations.v1.state_keys import ConversionKeys
from swarmlet.migrations.v1.state_objects import STACK_REVISIONS, Plain, PlainObjects, blame, drop_fields
from swarmlet.migrations.v1.state_sources import DeclaredServices
from swarmlet.model.alerts import INCIDENTS
from swarmlet.model.encrypted_fields import convert_sensitive_texts, is_encrypted_text, list_encrypted_texts
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import RevisionHash, ServiceId, StackName, service_id, stack_of
from swarmlet.model.images import is_pushed
from swarmlet.model.mount_options import convert_option_values, identify_share
from swarmlet.model.objects import ASLEEP, SERVICES, TASKS
from swarmlet.model.revision_links import declared_revision
from swarmlet.model.revisions import HISTORY, ROLLOUTS
from swarmlet.model.service.job import JOB_RUNS, JOBS
from swarmlet.model.spec import RestartCondition, ServiceSpec, TaskTemplate

REVISION_FIELDS = {
    TASKS: ("revision",),
    HISTORY: ("revision",),
    ROLLOUTS: ("revision", "reverts", "serving"),
    ASLEEP: ("revision",),
    JOBS: ("deployed",),
    JOB_RUNS: ("revision",),
}
"""The fields with a revision hash, in the kinds of objects that have a field `service`."""
JOB_HISTORY_DEFAULT = 10
STABILIZATION_S_DEFAULT = 300.0


def convert_specs(objects: PlainObjects, keys: ConversionKeys, declared: DeclaredServices) -> None:
    """Convert all specs and templates, and every reference to their revisions."""
    specs = list(_list_specs(objects))
    texts = set[str]()
    for service, spec in specs:
        with blame(SERVICES + service):
            _convert_spec_fields(spec)
            texts |= list_encrypted_texts(ServiceSpec.model_validate(spec))
    for text in sorted(texts):
        keys.remember_text(text)
    for run in objects[JOB_RUNS].values():
        _convert_job_policy(run["policy"])

    holders = [*specs, *((task["service"], task) for task in objects[TASKS].values())]
    revisions = _convert_templates(holders, keys, declared)
    _replace_revisions(objects, revisions)

    for service, spec in specs:
        with blame(SERVICES + service):
            encrypt = partial(keys.encrypt_text, stack_of(service))
            encrypted = convert_sensitive_texts(_decrypt_defaults(ServiceSpec.model_validate(spec), keys), encrypt)
            spec.update(encrypted.model_dump(mode="json", exclude_defaults=True))


def encrypt_driver_options(holder: Plain, keys: ConversionKeys) -> None:
    """Encrypt the values in the mount options of a volume or a mount, which version 1 has stored in plaintext."""
    if options := holder.get("driver_options"):
        holder["driver_options"] = convert_option_values(options, partial(keys.encrypt_text, identify_share(options)))


def _list_specs(objects: PlainObjects) -> Iterator[tuple[ServiceId, Plain]]:
    for service in objects[SERVICES].values():
        yield service["id"], service["spec"]
    for entry in objects[HISTORY].values():
        yield entry["service"], entry["spec"]
    for revision in objects[STACK_REVISIONS].values():
        for name, spec in revision["services"].items():
            yield service_id(revision["stack"], name), spec


def _convert_spec_fields(spec: Plain) -> None:
    """Convert a spec apart from its template. `state_obstacles` has refused a service that runs with a lost feature."""
    drop_fields(spec.get("balancing"), "method", "slow_start_s", "weight_label")
    drop_fields((spec.get("rollout", {}).get("canary") or {}).get("analysis"), "percentile")
    for route in spec.get("ingress", ()):
        drop_fields(route.get("policy"), "canary")
    for middleware in spec.get("middlewares", {}).values():
        drop_fields(middleware, "regex_redirects", "rewrites")
    if "job" in spec:
        _convert_job_policy(spec["job"])

    if autoscale := spec.get("autoscale"):
        scale_down = autoscale.get("scale_down", {"stabilization_s": STABILIZATION_S_DEFAULT})
        autoscale["stabilization_s"] = scale_down.get("stabilization_s", 0.0)
        drop_fields(autoscale, "scale_down", "scale_up", "tolerance")

    placement = spec.get("placement", {})
    for affinity in placement.get("affinities", ()):
        drop_fields(affinity, "weight")
    for preference in placement.get("preferences", ()):
        drop_fields(preference, "weight")
        if preference.pop("anti", False):
            constraint = preference["constraint"]
            constraint["equal"] = not constraint.get("equal", True)


def _convert_job_policy(policy: Plain) -> None:
    counts = (policy.pop("history_succeeded", JOB_HISTORY_DEFAULT), policy.pop("history_failed", JOB_HISTORY_DEFAULT))
    policy["history"] = max(counts)


def _convert_templates(
    holders: list[tuple[ServiceId, Plain]], keys: ConversionKeys, declared: DeclaredServices
) -> dict[tuple[str, str], RevisionHash]:
    """Convert the `template` of each holder, and return the new revision hashes by service and old hash."""
    revisions: dict[tuple[str, str], RevisionHash] = {}
    converted = []
    for service, holder in holders:
        with blame(SERVICES + service):
            plain = holder["template"]
            old_revision = _compute_old_revision(plain)
            old_declared = _compute_old_revision({name: plain[name] for name in plain if name != "linked_revisions"})
            template = _convert_template(service, plain, keys, declared)
        revisions[service, old_declared] = declared_revision(template)
        converted.append((service, holder, old_revision, template))

    # A link is the hash of another service's template without that one's links, so all of those are known by now.
    for service, holder, old_revision, template in converted:
        links = {}
        for name, old_link in template.linked_revisions.items():
            links[name] = revisions.get((service_id(StackName(stack_of(service)), name), old_link), old_link)
        linked = template.model_copy(update={"linked_revisions": links})
        revisions[service, old_revision] = linked.revision()
        holder["template"] = linked.model_dump(mode="json", exclude_defaults=True)
    return revisions


def _convert_template(
    service: ServiceId, plain: Plain, keys: ConversionKeys, declared: DeclaredServices
) -> TaskTemplate:
    # Version 1 has one value for `restart: on-failure` and for no `restart` at all, and omits it.
    restart = plain.get("restart", {})
    if "condition" not in restart and (restart.get("attempts_max") or declared.restarts_on_failure(service)):
        plain["restart"] = {**restart, "condition": RestartCondition.ON_FAILURE}
    # Nodes have always got a pushed image from the cluster, which a deploy now says in the template.
    is_from_cluster = is_pushed(plain["image"]) and "@" in plain["image"] and not plain.get("signed_by")
    if plain.get("pull_policy") == "never" and is_from_cluster:
        del plain["pull_policy"]
    # A periodic policy was `always`, and now concerns only deploys.
    if plain.get("pull_policy") == "always" and declared.pulls_periodically(service):
        del plain["pull_policy"]
    for mount in plain.get("mounts", ()):
        encrypt_driver_options(mount, keys)
    template: TaskTemplate = _decrypt_defaults(TaskTemplate.model_validate(plain), keys)
    return convert_sensitive_texts(template, partial(keys.encrypt_text, stack_of(service)))


def _decrypt_defaults(value: Any, keys: ConversionKeys) -> Any:
    """Return a value without the defaults that version 1 has encrypted, such as a probe's path `/`."""
    if isinstance(value, tuple):
        return tuple(_decrypt_defaults(item, keys) for item in value)
    if isinstance(value, dict):
        return {key: _decrypt_defaults(item, keys) for key, item in value.items()}
    if not isinstance(value, FrozenModel):
        return value

    fields = {}
    for name, declared in type(value).model_fields.items():
        item = getattr(value, name)
        is_encrypted = isinstance(item, str) and is_encrypted_text(item)
        if is_encrypted and isinstance(declared.default, str) and keys.decrypt_text(item) == declared.default:
            fields[name] = declared.default
        else:
            fields[name] = _decrypt_defaults(item, keys)
    return value.model_copy(update=fields)


def _compute_old_revision(template: Plain) -> str:
    """Return the hash that version 1 has given a stored template."""
    canonical = _sort_mappings(template, "environment", "labels", "linked_revisions")
    if "options" in canonical:
        canonical["options"] = _sort_mappings(canonical["options"], "sysctls", "annotations")
    return hashlib.sha256(msgpack.packb(canonical)).hexdigest()[:12]


def _sort_mappings(plain: Plain, *names: str) -> Plain:
    return {name: dict(sorted(value.items())) if name in names else value for name, value in plain.items()}


def _replace_revisions(objects: PlainObjects, revisions: dict[tuple[str, str], RevisionHash]) -> None:
    """Replace each old hash. One whose template is gone stays, since it is only compared with others."""

    def replace(service: str, holder: Plain, field: str) -> None:
        if field in holder:
            holder[field] = revisions.get((service, holder[field]), holder[field])

    for id_, service in objects[SERVICES].items():
        replace(id_, service, "revision")
    for prefix, fields in REVISION_FIELDS.items():
        for plain in objects[prefix].values():
            for field in fields:
                replace(plain["service"], plain, field)
    for incident in objects[INCIDENTS].values():
        replace(incident["subject"], incident, "dedup_key")
    for revision in objects[STACK_REVISIONS].values():
        for name in revision.get("changed", ()):
            replace(service_id(revision["stack"], name), revision["changed"], name)
