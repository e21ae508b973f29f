"""Export a service's security settings for Kubernetes, with notes that warn the user about each difference."""

from collections.abc import Iterator

from swarmlet.features.kubernetes.core.document import BREAKS, LOSES_PROTECTION, Document, ExportNotes, omit_empty
from swarmlet.features.kubernetes.core.pod_groups import PodMember
from swarmlet.model.encrypted_fields import get_field_ciphertexts, list_container_texts, list_encrypted_texts
from swarmlet.model.service.container import (
    DEFAULT_CAPABILITIES,
    ContainerOptions,
    Namespace,
    NetworkMode,
    SecurityOptions,
)
from swarmlet.model.spec import TaskTemplate

UNCONFINED = "unconfined"
_SELINUX_FIELDS = ("user", "role", "type", "level")
UNPRIVILEGED = {
    "runAsUser": 65534,
    "runAsGroup": 65534,
    "runAsNonRoot": True,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}
"""The security context of the containers that only wait."""


def list_lost_protections(member: PodMember) -> Iterator[tuple[str, str]]:
    """Yield (Compose key, consequence) for each setting whose loss makes a workload unsafe to run in Kubernetes."""
    template = member.spec.template
    # Kubernetes accepts only numeric user and group IDs. A name remains here if the image did not resolve it.
    if any(id_ and not id_.isdecimal() for id_ in member.image.resolve_user(template.user)):
        yield "user", f"may run as root: the ID of {template.user!r} is unknown, write it as a number"
    if template.options.security.mask:
        yield "security_opt", "can read its masked paths"

    # Settings that are stored encrypted and are still ciphertext at this point cannot be exported.
    for field in get_field_ciphertexts(template):
        yield field.value, "lacks these values, which this node cannot decrypt"
    if list_container_texts(template):
        yield "annotations", "lacks their values, or those of sysctls or driver_opts, which this node cannot decrypt"
    if list_encrypted_texts((template.health_check, template.readiness)):
        yield "healthcheck", "lacks its command or path, which this node cannot decrypt"


def container_security_context(member: PodMember) -> Document:
    """Build a container's `securityContext`, including the restrictions that nodes apply by default."""
    template = member.spec.template
    notes = member.notes
    security = template.options.security
    is_privileged = template.options.privileged
    message = "no-new-privileges is omitted: Kubernetes rejects it together with `privileged`"
    notes.add_if(security.no_new_privileges and is_privileged, "security_opt", message, LOSES_PROTECTION)
    uid, gid = member.image.resolve_user(template.user)
    default_seccomp_profile = None if is_privileged else {"type": "RuntimeDefault"}
    has_numeric_user = uid.isdecimal()  # otherwise the image's user and group both apply
    return omit_empty(
        runAsUser=int(uid) if has_numeric_user else None,
        runAsGroup=int(gid) if gid.isdecimal() and has_numeric_user else None,
        privileged=is_privileged or None,
        readOnlyRootFilesystem=template.read_only or None,
        allowPrivilegeEscalation=None if is_privileged else not template.forbids_new_privileges,
        capabilities=None if is_privileged else _build_capabilities(template),
        seccompProfile=_build_seccomp_profile(security, notes) or default_seccomp_profile,
        appArmorProfile=_build_profile(security.apparmor),
        seLinuxOptions=_build_selinux_options(security, notes),
        procMount=_select_proc_mount(security, notes),
    )


def _build_capabilities(template: TaskTemplate) -> Document:
    """Convert `cap_add` and `cap_drop` to a container's `capabilities`."""
    if "ALL" in template.cap_add:
        return omit_empty(add=["ALL"], drop=list(template.cap_drop))
    # List swarmlet's default capabilities explicitly, because the defaults of Kubernetes' runtimes differ.
    defaults = () if "ALL" in template.cap_drop else DEFAULT_CAPABILITIES.difference(template.cap_drop)
    return omit_empty(add=sorted({*defaults, *template.cap_add}), drop=["ALL"])


def _build_profile(name: str) -> Document | None:
    """Convert the name of an AppArmor or seccomp profile to Kubernetes' form, or to None if it is empty."""
    if not name:
        return None
    return {"type": "Unconfined"} if name == UNCONFINED else {"type": "Localhost", "localhostProfile": name}


def _build_seccomp_profile(security: SecurityOptions, notes: ExportNotes) -> Document | None:
    profile = _build_profile(security.seccomp)
    if profile and "localhostProfile" in profile:
        notes.add("security_opt", "the seccomp profile must be under /var/lib/kubelet/seccomp on every node", BREAKS)
        profile["localhostProfile"] = security.seccomp.lstrip("/")
    return profile


def _build_selinux_options(security: SecurityOptions, notes: ExportNotes) -> Document:
    """Convert SELinux options such as `type:spc_t` to `seLinuxOptions`, and warn about unsupported ones."""
    fields = {}
    for option in security.selinux:
        key, _, value = option.partition(":")
        if key in _SELINUX_FIELDS and value:
            fields[key] = value
        else:
            notes.add(
                "security_opt", f"label={option} is not supported; 'type: spc_t' is the nearest to no confinement"
            )
    return fields


def _select_proc_mount(security: SecurityOptions, notes: ExportNotes) -> str | None:
    """Return `procMount`. Kubernetes cannot unmask single paths, so any unmasked path unmasks all of /proc."""
    if not security.unmask:
        return None
    notes.add("security_opt", "all of /proc is unmasked, and Kubernetes requires `hostUsers: false` for that", BREAKS)
    return "Unmasked"


def pod_security_context(member: PodMember) -> Document:
    """Build a pod's `securityContext`, with its supplemental groups and sysctls."""
    options = member.spec.template.options
    notes = member.notes
    group_ids = []
    unknown_groups = []
    for group in options.group_add:
        resolved = str(member.image.groups.get(group, group))
        if resolved.isdecimal():
            group_ids.append(int(resolved))
        else:
            unknown_groups.append(resolved)
    message = f"omitted, since their IDs are unknown: {', '.join(unknown_groups)}"
    notes.add_if(unknown_groups, "group_add", message, BREAKS)

    # Let non-root programs bind ports below 1024, as under Docker. On the host's network, the node decides that.
    low_port_sysctl = {} if options.network is NetworkMode.HOST else {"net.ipv4.ip_unprivileged_port_start": "0"}
    unsafe_sysctls_message = "those that Kubernetes considers unsafe must be allowed by each kubelet"
    notes.add_if(options.sysctls, "sysctls", unsafe_sysctls_message)
    sysctls = [{"name": name, "value": value} for name, value in sorted((low_port_sysctl | options.sysctls).items())]
    return omit_empty(supplementalGroups=group_ids, sysctls=sysctls)


def host_namespace_fields(options: ContainerOptions, notes: ExportNotes) -> Document:
    """Return the pod spec fields for sharing host namespaces, such as `hostNetwork` and `hostPID`."""
    shared = options.host_namespaces
    notes.add_if(
        Namespace.UTS in shared,
        "uts",
        "has no Kubernetes equivalent; with `hostNetwork: true` the host name is the node's",
    )
    notes.add_if(Namespace.USER in shared, "userns_mode", "is Kubernetes' default: users are the node's")
    notes.add_if(Namespace.CGROUP in shared, "cgroup", "has no Kubernetes equivalent")
    # `or None` turns False into None, which `omit_empty` leaves out.
    return omit_empty(
        hostNetwork=options.network is NetworkMode.HOST or None,
        dnsPolicy="ClusterFirstWithHostNet" if options.network is NetworkMode.HOST else None,
        hostPID=Namespace.PID in shared or None,
        hostUsers=False if options.security.private_userns else None,
        hostIPC=Namespace.IPC in shared or None,
    )
