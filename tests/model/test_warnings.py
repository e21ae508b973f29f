"""Every warning, with the reason why it describes no harm.

A new warning needs a row here. If its honest reason would be "the user has been told", it is no warning: make it the
safe behaviour, an error or a risk.
"""

import re
from collections import Counter
from pathlib import Path

import swarmlet
from swarmlet.compose.keys import KeySupport
from swarmlet.compose.top_level import KEYS
from swarmlet.model.warnings import WarningKind

REASONS = {
    # Compose files: settings that have no effect.
    WarningKind.IGNORED_KEY: "It applies only to the keys in `IGNORED_KEYS`, whose restricting values are errors.",
    WarningKind.IPV6_SUBNET: "Tasks only lack addresses, so nothing is opened.",
    WarningKind.STATIC_SUBNET: "A program that admits clients by this subnet refuses them, so it fails closed.",
    WarningKind.MOUNT_OPTION: "These options tune caching or labels. `ro` is applied.",
    WarningKind.TMPFS_OPTION: "Docker mounts without this option too.",
    WarningKind.TMPFS_OWNER: "A mode that would keep out other users is an error.",
    WarningKind.SCTP_PORT: "The port stays closed.",
    WarningKind.HOST_NETWORK_PORTS: "Compose ignores them too, and a port with an address is an error.",
    WarningKind.PULL_POLICY_WITHOUT_INTERVAL: "The service keeps the image that it has.",
    WarningKind.PULL_INTERVAL_WITHOUT_POLICY: "The service keeps the image that it has.",
    WarningKind.LOG_OPTION: "The cluster's own limits on logs apply.",
    WarningKind.LOG_SIZE: "The node's archive keeps the lines that leave the task's file.",
    WarningKind.LOG_DRIVER: "The lines are kept on the node, and are sent nowhere.",
    WarningKind.DEPLOY_LABELS: "They only describe the service. Traefik's labels are read.",
    WarningKind.SECRET_NAME: "The value stays private to its stack.",
    WarningKind.BTRFS_SETTING: "The volume stays a plain directory, with its snapshots and backups.",
    WarningKind.REPLICATION_SETTING: "Nobody has asked for a replica.",
    WarningKind.JOB_RESTART: "The job is not repeated after it has succeeded.",
    WarningKind.STACK_NAME: "Compose's `-p` takes precedence in the same way.",
    # Compose files: values that Docker reads differently.
    WarningKind.RESET_IN_LIST: "The file gets the removal that it asks for.",
    WarningKind.RESET_OF_MERGED_KEY: "The file gets the removal that it asks for.",
    WarningKind.REPEATED_ITEM: "The last item wins, as in Compose.",
    WarningKind.REPEATED_MOUNT: "The last mount wins, as in Compose. A tmpfs over a volume is an error.",
    WarningKind.OLD_BOOLEAN: "It is read as its author has meant it.",
    WarningKind.RESTART_CONDITION: "It is read as its author has meant it.",
    WarningKind.UNQUOTED_VALUE: "The value is used as it is written.",
    WarningKind.LEADING_ZERO: "The value is used as it is written.",
    WarningKind.COMMAND_SPLITTING: "The program gets every word, whereas Compose would drop some.",
    WarningKind.LABEL_FILE_VARIABLES: "The labels get values that Compose would leave empty.",
    WarningKind.UNSET_VARIABLE: "A deploy refuses it, unless the stack already runs without that value.",
    WarningKind.UNUSED_STORED_VARIABLES: "The service keeps the environment that it runs with.",
    WarningKind.UNBUILT_VARIABLES: "Only builds read them, and they stay listed as not deployed. Any other is refused.",
    WarningKind.CAPABILITIES_OF_USER: "The file asks for these capabilities, and the policy limits them.",
    WarningKind.DOMAIN_NAME: "Only the output of `hostname -f` differs.",
    WarningKind.HOST_NETWORK_NAME: "The name stays the same, so the program keeps finding its data.",
    WarningKind.DEPENDENCY_WITHOUT_CHECK: "The dependent may start early. Its own failure rolls the deployment back.",
    WarningKind.REPLICA_NAME: "Both services belong to the same file and the same networks.",
    WarningKind.REVERSED_CALLER: "The rule names one service, and admits no other.",
    WarningKind.MANUAL_FAILOVER: "The service waits, instead of losing more writes than its file allows.",
    # Compose files: paths.
    WarningKind.HOST_RELATIVE_PATH: "It is a host path, which an admin must allow.",
    WarningKind.ENGINE_SOCKET: "The default policy refuses the mount.",
    WarningKind.WRITABLE_CONFIGURATION: "The directory becomes a volume, so its writes are kept.",
    WarningKind.UNSENDABLE_PATH: "Only a validation warns. A deploy is refused.",
    WarningKind.EMPTY_DIRECTORY: "Compose does the same. A deploy is refused if files are mounted there now.",
    WarningKind.MISSING_PATH: "Only a validation warns. A deploy is refused.",
    WarningKind.MISSING_CONTENT: "Only a validation warns. A deploy is refused.",
    WarningKind.READ_ONLY_FILE: "A write fails at once, so the program never takes it for saved.",
    WarningKind.FILE_IN_VOLUME: "The volume keeps its own file.",
    # Compose files: labels for other proxies.
    WarningKind.CADDY_LABELS_LEFT: "The user's own proxy applies them.",
    WarningKind.CADDY_LABELS_UNSUPPORTED: "Only a validation warns. A deploy is refused.",
    WarningKind.TRAEFIK_LABELS_LEFT: "The user's own proxy applies them.",
    WarningKind.LABELLED_ROUTE_TAKEN: "The second route is not served.",
    WarningKind.LABELLED_ROUTE_PORT: "The route keeps its access rules, whichever port it reaches.",
    WarningKind.TRAEFIK_OPTION: "An option that may restrict clients denies the route instead.",
    WarningKind.DENIED_ROUTER: "The route fails closed.",
    WarningKind.SHADOWED_ROUTER: "The router gets no requests.",
    WarningKind.UNMATCHABLE_ROUTER: "The router gets no requests.",
    WarningKind.TCP_ROUTER: "No port is opened.",
    WarningKind.UDP_ROUTER: "No port is opened.",
    WarningKind.ROUTER_WITHOUT_RULE: "No route is opened.",
    # Deployments.
    WarningKind.LEASE_WITH_FEW_VOTERS: "The task stops, instead of running twice.",
    WarningKind.FORCED_STOP_FIRST: "A short downtime takes the place of two writers.",
    WarningKind.PATH_BECOMES_READ_ONLY: "The file asks for it, and the volume is kept.",
    WarningKind.PATH_BECOMES_VOLUME: "The files are delivered to the new volume.",
    WarningKind.CLONE_RESTRICTED: "The clone is less open than its files.",
    WarningKind.SUPERSEDED_DEPLOYMENT: "It is the author's own earlier attempt. Any other is the risk `supersedes`.",
    WarningKind.DISTANT_TASKS: "The stack is only slower.",
    WarningKind.SERVICE_PROBLEM: "A port stays closed, or a task stays with its data. `status` shows it too.",
    WarningKind.MIDDLEWARE_CONFLICT: "The route denies all requests.",
    WarningKind.UNCOVERED_BY_SNAPSHOT: (
        "The user has chosen a host path, a share or `snapshot: false`. A database's new image there is a risk."
    ),
    WarningKind.FILE_CONFLICT: "Both versions are kept: the service's in the volume, and the user's in the project.",
    WarningKind.DATA_IN_LOCAL_DOCKER: "Docker's volumes stay as they are. On a node, the deploy is refused.",
    WarningKind.UNDO_NOTE: "It says what a rollback or a restore leaves as it is. Their risks and losses need consent.",
    WarningKind.STACK_PROBLEM: "It repeats a held or failed deployment, which `status` reports.",
    WarningKind.INEXACT_RENDERING: "Nothing is deployed. A route whose middleware is missing denies all requests.",
    WarningKind.EXPIRING_EXCEPTION: "Its end stops no task.",
    WarningKind.VULNERABLE_IMAGE: "It is a finding about the user's own choice of image, and the policy can block it.",
    WarningKind.UNSCANNED_IMAGE: "It says that there is no verdict, and `image scan` never calls such an image clean.",
    WarningKind.SKIPPED_UPDATE: "The service keeps the image that it has.",
    WarningKind.UNKNOWN_UPDATES: "The service keeps the image that it has.",
    # Images.
    WarningKind.SCAN_AFTER_BUILD: "Only a dry run warns. The real deploy is scanned.",
    WarningKind.STALE_TAG: "The digest is one that the tag has had.",
    WarningKind.NEWER_IMAGE: "The service keeps the image that it has.",
    WarningKind.DEPLOYED_IMAGE_KEPT: "The service keeps the image that it has.",
    WarningKind.UNRESOLVED_IMAGE: (
        "A failed pull fails the rollout. A policy that needs a digest or a signature refuses it."
    ),
    WarningKind.SKIPPED_NODES: "Those nodes cannot run the image.",
    WarningKind.UNBUILT_PLATFORM: "The scheduler avoids those nodes.",
    WarningKind.ENV_FILE_IN_BUILD: (
        "As with Docker, the Dockerfile decides. Only users who may read the stack's variables can pull the image."
    ),
    WarningKind.PULLED_WITHOUT_NODE: "Nothing is deployed.",
    WarningKind.PULLED_FROM_CACHE: "Nothing is deployed.",
    WarningKind.PULLED_WITHOUT_SIGNATURES: "A deploy that needs them is refused.",
    WarningKind.PULLED_TO_DAMAGED_NODE: "The scheduler avoids that node.",
    WarningKind.INCOMPLETE_PRUNE: "Less is deleted than was asked for.",
    WarningKind.UNCHECKED_LOGIN: "A wrong login only fails later pulls.",
    # Clones.
    WarningKind.CLONE_SHARES_FILE: "The clone cannot change its parent's file.",
    WarningKind.CLONE_LACKS_HOST_DATA: "The parent's data is untouched, and a rehearsal lists it as not checked.",
    WarningKind.CLONE_LACKS_UNSAVED_DATA: "The parent's data is untouched.",
    WarningKind.CLONE_WITH_OUTBOUND: "It follows an explicit option. By default a clone reaches nothing.",
    # Volumes and backups.
    WarningKind.OPERATION_WILL_REPEAT: "The repeated operation loses nothing.",
    WarningKind.EXPORT_SNAPSHOT_LEFT: "A snapshot too many is kept.",
    WarningKind.VOLUME_STAYS: "The drain leaves the data where it is, and `machine rm` refuses to lose it.",
    WarningKind.EMPTY_BACKUP: "Earlier backups are kept, and a volume that has become empty raises an alert.",
    WarningKind.UNSAVED_STATE: "The volumes are backed up, and `status` and an alert report the failure.",
    WarningKind.BACKUP_PROBLEM: "It repeats a problem that `status` reports.",
    WarningKind.UNCOVERED_BY_BACKUP: (
        "It names data that the backups do not claim to have, and a restore states it as a loss."
    ),
    WarningKind.READ_ONLY_REPOSITORY: "It protects another cluster's backups, and `status` reports it.",
    WarningKind.SAVED_WITHOUT_IMAGES: "No node has those files any more, and an alert has reported that.",
    WarningKind.RESTORED_WITHOUT_IMAGES: "Their services wait, and the backup stays as it is.",
    WarningKind.RESTORED_WITHOUT_SECRETS: "It follows an explicit option, and the backup stays as it is.",
    WarningKind.RESTORED_SUSPECT_BACKUP: "The other backups stay restorable.",
    WarningKind.RESTORED_WITHOUT_BACKUP: "The services wait, instead of starting empty.",
    WarningKind.RESTORED_NEWER_CODE: "The backup stays as it is, and can be restored with its own code.",
    # Nodes and access.
    WarningKind.SINGLE_VOTER: "It follows an explicit option, and tasks keep running without a quorum.",
    WarningKind.EVEN_VOTERS: "It follows an explicit option, and only slows changes.",
    WarningKind.VOTER_REMOVED: "The cluster rotates its keys by itself.",
    WarningKind.JOIN_TOKENS_ENDED: "They admit nobody any more.",
    WarningKind.ROTATION_UNFINISHED: "The cluster finishes it by itself.",
    WarningKind.CREDENTIALS_WOULD_END: "Those clients would be refused.",
    WarningKind.CREDENTIALS_ENDED: "Those clients are refused.",
    WarningKind.HOST_CHECK: "The node has no task yet, and `doctor` repeats the finding.",
    WarningKind.UNTESTED_MACHINE: "The machine is not counted as ready.",
    WarningKind.TOKEN_NOT_REVOKED: "This computer has forgotten the token, which was its only holder.",
    WarningKind.AUDIT_RECORDS_UNAVAILABLE: "The records stay on their node.",
    WarningKind.UNKNOWN_SILENCE_SUBJECT: "No alert is suppressed.",
    # Templates, adoption and migration.
    WarningKind.CATALOGUE_UNAVAILABLE_TO_CLI: "Fewer templates are offered.",
    WarningKind.CATALOGUE_UNAVAILABLE_TO_AGENT: "Fewer templates are offered.",
    WarningKind.PULL_DURING_ADOPTION: "The downtime is only longer.",
    WarningKind.DOCKER_CONTAINER_EXITED: "Docker's data is as it was.",
    WarningKind.NO_INGRESS_CLASS: "No route is opened.",
    WarningKind.MIGRATION_ROLLING_BACK: "No client has reached the copy.",
    WarningKind.MIGRATION_LEFT_PODS: "No client can reach them.",
    WarningKind.MIGRATION_NOT_UNLOCKED: "The services stay stopped, with their data intact.",
    WarningKind.MIGRATION_LOCKED: "The services stay stopped, with their data intact.",
}
IGNORED_KEYS = [
    "version",
    "services.*.build.secrets[].uid",
    "services.*.build.secrets[].gid",
    "services.*.build.secrets[].mode",
    "services.*.build.tags",
    "services.*.build.cache_from",
    "services.*.build.cache_to",
    "services.*.build.network",
    "services.*.build.extra_hosts",
    "services.*.build.provenance",
    "services.*.build.sbom",
    "services.*.build.shm_size",
    "services.*.build.ulimits",
    "services.*.build.isolation",
    "services.*.ports[].app_protocol",
    "services.*.networks.*.ipv6_address",
    "services.*.networks.*.link_local_ips",
    "services.*.networks.*.interface_name",
    "services.*.networks.*.mac_address",
    "services.*.networks.*.driver_opts",
    "services.*.networks.*.priority",
    "services.*.networks.*.gw_priority",
    "services.*.external_links",
    "services.*.mac_address",
    "services.*.volumes[].consistency",
    "services.*.volumes[].bind.recursive",
    "services.*.volumes[].bind.selinux",
    "services.*.volumes[].volume.labels",
    "services.*.storage_opt",
    "services.*.gpus[].driver",
    "services.*.gpus[].options",
    "services.*.cpu_count",
    "services.*.cpu_percent",
    "services.*.mem_swappiness",
    "services.*.memswap_limit",
    "services.*.oom_kill_disable",
    "services.*.blkio_config",
    "services.*.deploy.resources.reservations.devices[].driver",
    "services.*.deploy.resources.reservations.devices[].options",
    "services.*.deploy.restart_policy.delay",
    "services.*.deploy.restart_policy.window",
    "services.*.runtime",
    "services.*.isolation",
    "services.*.attach",
    "services.*.develop",
    "volumes.*.labels",
    "configs.*.labels",
    "secrets.*.labels",
    "networks.*.driver",
    "networks.*.driver_opts",
    "networks.*.ipam.driver",
    "networks.*.ipam.config[].ip_range",
    "networks.*.ipam.config[].gateway",
    "networks.*.ipam.config[].aux_addresses",
    "networks.*.ipam.options",
    "networks.*.enable_ipv4",
    "networks.*.enable_ipv6",
    "networks.*.attachable",
    "networks.*.labels",
]
"""The Compose keys that are accepted with a warning. None of them keeps data or restricts access."""

ROOT = Path(swarmlet.__file__).parent
SOURCES = {path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8") for path in ROOT.rglob("*.py")}


def test_every_warning_has_a_reason():
    assert {kind for kind, reason in REASONS.items() if reason} == set(WarningKind)


def test_every_ignored_key_is_listed():
    assert {path for path, key in KEYS.items() if key.support is KeySupport.WARNED} == set(IGNORED_KEYS)


def test_each_kind_is_given_in_one_place():
    """Otherwise a new warning could borrow the reason of an old one."""
    uses = Counter(name for text in SOURCES.values() for name in re.findall(r"WarningKind\.([A-Z][A-Z0-9_]+)", text))
    assert {kind.name: uses[kind.name] for kind in WarningKind if uses[kind.name] != 1} == {}


def test_no_warning_is_made_without_a_kind():
    makers = {name for name, text in SOURCES.items() if re.search(r"WarningText\(|[\"']warning: ", text)}
    # The installer's shell script says that it has kept a node's state, which loses nothing.
    assert makers == {"model/warnings.py", "features/machines/ssh/steps.py"}
