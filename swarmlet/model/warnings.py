"""Every warning that a command or an API reply can give.

A warning is for something that does no harm. Lost data, a leak, an opened restriction and a wrong result are prevented,
refused or held instead, because nobody may be there to read a warning. So only `WarningKind.describe` makes a
`WarningText`, and tests/model/test_warnings.py has the reason why each kind is harmless.
"""

from collections.abc import Iterable
from enum import Enum, auto
from typing import NewType

WarningText = NewType("WarningText", str)


class WarningKind(Enum):
    """One warning. Each is given in one place."""

    # Compose files: settings that have no effect.
    IGNORED_KEY = auto()
    IPV6_SUBNET = auto()
    STATIC_SUBNET = auto()
    MOUNT_OPTION = auto()
    TMPFS_OPTION = auto()
    TMPFS_OWNER = auto()
    SCTP_PORT = auto()
    HOST_NETWORK_PORTS = auto()
    PULL_POLICY_WITHOUT_INTERVAL = auto()
    PULL_INTERVAL_WITHOUT_POLICY = auto()
    LOG_OPTION = auto()
    LOG_SIZE = auto()
    LOG_DRIVER = auto()
    DEPLOY_LABELS = auto()
    SECRET_NAME = auto()
    BTRFS_SETTING = auto()
    REPLICATION_SETTING = auto()
    JOB_RESTART = auto()
    STACK_NAME = auto()

    # Compose files: values that Docker reads differently.
    RESET_IN_LIST = auto()
    RESET_OF_MERGED_KEY = auto()
    REPEATED_ITEM = auto()
    REPEATED_MOUNT = auto()
    OLD_BOOLEAN = auto()
    RESTART_CONDITION = auto()
    UNQUOTED_VALUE = auto()
    LEADING_ZERO = auto()
    COMMAND_SPLITTING = auto()
    LABEL_FILE_VARIABLES = auto()
    UNSET_VARIABLE = auto()
    UNUSED_STORED_VARIABLES = auto()
    UNBUILT_VARIABLES = auto()
    CAPABILITIES_OF_USER = auto()
    DOMAIN_NAME = auto()
    HOST_NETWORK_NAME = auto()
    DEPENDENCY_WITHOUT_CHECK = auto()
    REPLICA_NAME = auto()
    REVERSED_CALLER = auto()
    MANUAL_FAILOVER = auto()

    # Compose files: paths.
    HOST_RELATIVE_PATH = auto()
    ENGINE_SOCKET = auto()
    WRITABLE_CONFIGURATION = auto()
    UNSENDABLE_PATH = auto()
    EMPTY_DIRECTORY = auto()
    MISSING_PATH = auto()
    MISSING_CONTENT = auto()
    READ_ONLY_FILE = auto()
    FILE_IN_VOLUME = auto()

    # Compose files: labels for other proxies.
    CADDY_LABELS_LEFT = auto()
    CADDY_LABELS_UNSUPPORTED = auto()
    TRAEFIK_LABELS_LEFT = auto()
    LABELLED_ROUTE_TAKEN = auto()
    LABELLED_ROUTE_PORT = auto()
    TRAEFIK_OPTION = auto()
    DENIED_ROUTER = auto()
    SHADOWED_ROUTER = auto()
    UNMATCHABLE_ROUTER = auto()
    TCP_ROUTER = auto()
    UDP_ROUTER = auto()
    ROUTER_WITHOUT_RULE = auto()

    # Deployments.
    LEASE_WITH_FEW_VOTERS = auto()
    FORCED_STOP_FIRST = auto()
    PATH_BECOMES_READ_ONLY = auto()
    PATH_BECOMES_VOLUME = auto()
    CLONE_RESTRICTED = auto()
    SUPERSEDED_DEPLOYMENT = auto()
    DISTANT_TASKS = auto()
    SERVICE_PROBLEM = auto()
    MIDDLEWARE_CONFLICT = auto()
    UNCOVERED_BY_SNAPSHOT = auto()
    FILE_CONFLICT = auto()
    DATA_IN_LOCAL_DOCKER = auto()
    UNDO_NOTE = auto()
    STACK_PROBLEM = auto()
    INEXACT_RENDERING = auto()
    EXPIRING_EXCEPTION = auto()
    VULNERABLE_IMAGE = auto()
    UNSCANNED_IMAGE = auto()
    SKIPPED_UPDATE = auto()
    UNKNOWN_UPDATES = auto()

    # Images.
    SCAN_AFTER_BUILD = auto()
    STALE_TAG = auto()
    NEWER_IMAGE = auto()
    DEPLOYED_IMAGE_KEPT = auto()
    UNRESOLVED_IMAGE = auto()
    SKIPPED_NODES = auto()
    UNBUILT_PLATFORM = auto()
    ENV_FILE_IN_BUILD = auto()
    PULLED_WITHOUT_NODE = auto()
    PULLED_FROM_CACHE = auto()
    PULLED_WITHOUT_SIGNATURES = auto()
    PULLED_TO_DAMAGED_NODE = auto()
    INCOMPLETE_PRUNE = auto()
    UNCHECKED_LOGIN = auto()

    # Clones.
    CLONE_SHARES_FILE = auto()
    CLONE_LACKS_HOST_DATA = auto()
    CLONE_LACKS_UNSAVED_DATA = auto()
    CLONE_WITH_OUTBOUND = auto()

    # Volumes and backups.
    OPERATION_WILL_REPEAT = auto()
    EXPORT_SNAPSHOT_LEFT = auto()
    VOLUME_STAYS = auto()
    EMPTY_BACKUP = auto()
    UNSAVED_STATE = auto()
    BACKUP_PROBLEM = auto()
    UNCOVERED_BY_BACKUP = auto()
    READ_ONLY_REPOSITORY = auto()
    SAVED_WITHOUT_IMAGES = auto()
    RESTORED_WITHOUT_IMAGES = auto()
    RESTORED_WITHOUT_SECRETS = auto()
    RESTORED_SUSPECT_BACKUP = auto()
    RESTORED_WITHOUT_BACKUP = auto()
    RESTORED_NEWER_CODE = auto()

    # Nodes and access.
    SINGLE_VOTER = auto()
    EVEN_VOTERS = auto()
    VOTER_REMOVED = auto()
    JOIN_TOKENS_ENDED = auto()
    ROTATION_UNFINISHED = auto()
    CREDENTIALS_WOULD_END = auto()
    CREDENTIALS_ENDED = auto()
    HOST_CHECK = auto()
    UNTESTED_MACHINE = auto()
    TOKEN_NOT_REVOKED = auto()
    AUDIT_RECORDS_UNAVAILABLE = auto()
    UNKNOWN_SILENCE_SUBJECT = auto()

    # Templates, adoption and migration.
    CATALOGUE_UNAVAILABLE_TO_CLI = auto()
    CATALOGUE_UNAVAILABLE_TO_AGENT = auto()
    PULL_DURING_ADOPTION = auto()
    DOCKER_CONTAINER_EXITED = auto()
    NO_INGRESS_CLASS = auto()
    MIGRATION_ROLLING_BACK = auto()
    MIGRATION_LEFT_PODS = auto()
    MIGRATION_NOT_UNLOCKED = auto()
    MIGRATION_LOCKED = auto()

    def describe(self, text: str) -> WarningText:
        """Return the text as a warning of this kind."""
        return WarningText(text)


def load_warnings(stored_texts: Iterable[str]) -> list[WarningText]:
    """Return the warnings that a stored object has recorded."""
    return [WarningText(text) for text in stored_texts]


def format_warning(warning: WarningText) -> str:
    """Return a warning as a line for a terminal or a log. The caller escapes it."""
    return f"warning: {warning}"
