"""Export configs, secrets and configuration directories as ConfigMaps and Secrets."""

import base64
import stat
from typing import Literal, NamedTuple

from swarmlet.features.kubernetes.core.document import BREAKS, Document, omit_empty
from swarmlet.features.kubernetes.core.names import config_map_keys
from swarmlet.features.kubernetes.core.pod_groups import PodMember
from swarmlet.features.kubernetes.core.preparation import DATA_DIRECTORY, INSTALL_SCRIPT, SOURCE_PATH, TARGET_PATH
from swarmlet.features.kubernetes.core.storage import PodVolumes
from swarmlet.model.bundles import FILE, LINK, SINGLE_FILE, Listing
from swarmlet.model.kubernetes import ExportedFile
from swarmlet.model.service.container import FileMount

OBJECT_BYTES_MAX = 1024 * 1024
FILE_MODE_MAX = 0o777
_ROOT_OWNER = (0, 0)


class _File(NamedTuple):
    """One key of a ConfigMap or a Secret. `content` is empty when a deployed stack is exported."""

    path: str
    content: bytes
    size_bytes: int
    mode: int
    uid: int
    gid: int


def build_file_mounts(member: PodMember, storage: PodVolumes) -> list[Document]:
    """Return the `volumeMounts` of a container's files, adding the backing volumes and manifests to `storage`."""
    mounted_files = member.spec.template.files
    mounts = list[Document]()

    # Single files share one ConfigMap and one Secret.
    for is_secret, kind in ((False, "configs"), (True, "secrets")):
        files = [file for file in mounted_files if file.secret is is_secret and not file.is_directory]
        if not files:
            continue
        keys = config_map_keys(file.target for file in files)
        entries = {}
        for file in files:
            entry = _describe_file(member, file)._replace(path=keys[file.target])
            entries[entry] = file
        volume, prefix = _add_file_volume(member, storage, suffix=kind, compose_key=kind, entries=entries)
        for path, key in keys.items():
            mounts.append({"name": volume, "mountPath": path, "subPath": prefix + key})

    # Each directory gets a ConfigMap of its own.
    directories = [file for file in mounted_files if file.is_directory]
    for index, file in enumerate(directories):
        entries = dict.fromkeys(_list_bundle(member, file), file)
        member.notes.add_if(not entries, "volumes", f"found no files in {file.path}", BREAKS)
        volume, prefix = _add_file_volume(
            member, storage, suffix=f"files-{index}", compose_key="volumes", entries=entries
        )
        mounts.append(omit_empty(name=volume, mountPath=file.target, subPath=prefix.rstrip("/") or None))
    return [mount | {"readOnly": True} for mount in mounts]


def _describe_file(member: PodMember, file: FileMount) -> _File:
    """Return the content, mode and owner of a single mounted file: from its bundle if any, else from the spec."""
    declared = _File("", file.content, len(file.content), file.mode, file.uid, file.gid)
    is_project_file = bool(file.path)  # only those have a bundle
    bundled_files = _list_bundle(member, file) if is_project_file else []
    return bundled_files[0] if bundled_files else declared


def _list_bundle(member: PodMember, file: FileMount) -> list[_File]:
    """Return the regular files of a mount's bundle, which is the uploaded copy of a path in the Compose project."""
    # Bundles are keyed by the ID of the stored value for a deployed stack, and by the source for Compose files.
    listing, contents = member.facts.bundles.get(file.value or file.source, (Listing([]), {}))
    has_links = any(entry.signature.startswith(LINK) for entry in listing.entries)
    member.notes.add_if(has_links, "volumes", f"the symbolic links in {file.path} are left out", BREAKS)
    files = []
    for entry in listing.entries:
        if not entry.signature.startswith(FILE):
            continue
        uid, gid = entry.resolve_owner(listing.owner or _ROOT_OWNER)
        files.append(_File(entry.path, contents.get(entry.path, b""), entry.size_bytes, entry.mode, uid, gid))
    return files


def _add_file_volume(
    member: PodMember, storage: PodVolumes, suffix: str, compose_key: str, entries: dict[_File, FileMount]
) -> tuple[str, str]:
    """Add a ConfigMap or Secret with these files, and a pod volume for it.

    Returns the name of the volume to mount, and the path prefix of the files within that volume.
    """
    name = member.names.name_with_suffix(suffix)
    keys = config_map_keys(entry.path for entry in entries)
    kind: Literal["Secret", "ConfigMap"] = "Secret" if suffix == "secrets" else "ConfigMap"

    # A deployed spec only refers to the content of its files. Such files are listed to be copied separately.
    contents = {}
    for entry, file in entries.items():
        key = keys[entry.path]
        is_stored_in_cluster = file.value or file.is_external  # `value` is the ID of the stored content
        if is_stored_in_cluster:
            path = _find_path_in_bundle(entry, file)
            missing = ExportedFile(source_kind=file.kind, source=file.source, path=path, kind=kind, name=name, key=key)
            storage.files_to_copy.append(missing)
        else:
            contents[key] = entry.content
    _note_unusable_files(member, compose_key, entries)
    metadata = member.names.metadata(name)
    storage.documents.append(
        omit_empty(apiVersion="v1", kind=kind, metadata=metadata, **_build_data_fields(kind, contents))
    )

    # Add the pod volume, which maps each key to its path and mode.
    items = []
    for entry in entries:
        items.append({"key": keys[entry.path], "path": entry.path, "mode": entry.mode & FILE_MODE_MAX})
    if kind == "Secret":
        source = {"secret": omit_empty(secretName=name, items=items)}
    else:
        source = {"configMap": omit_empty(name=name, items=items)}
    volume = storage.add_volume(member, suffix, source)
    if not any(map(_needs_init_container, entries)):
        return volume, ""

    # An init container copies the files into memory, where it can set their owners and modes.
    owned_volume = storage.add_volume(member, f"{suffix}-owned", {"emptyDir": {"medium": "Memory"}})
    arguments = []
    for entry in entries:
        arguments += [entry.path, f"{entry.uid}:{entry.gid}", f"{entry.mode:o}"]
    storage.add_script(member, INSTALL_SCRIPT, arguments, {SOURCE_PATH: volume, TARGET_PATH: owned_volume})
    return owned_volume, f"{DATA_DIRECTORY}/"


def _find_path_in_bundle(entry: _File, file: FileMount) -> str:
    """Return a file's path within its bundle (an uploaded project path), or "" for a plain secret or config."""
    if file.is_directory:
        return entry.path
    is_project_file = bool(file.path)
    return SINGLE_FILE if is_project_file else ""


def _note_unusable_files(member: PodMember, compose_key: str, entries: dict[_File, FileMount]) -> None:
    """Warn about mounted values that are outdated, and about files too large for one ConfigMap or Secret."""
    notes = member.notes
    for file in entries.values():
        message = f"it mounts an earlier value of {file.source}, but only the current one can be copied: deploy again"
        notes.add_if(file.value in member.facts.superseded_values, compose_key, message, BREAKS)
    total_bytes = sum(entry.size_bytes for entry in entries)
    notes.add_if(
        total_bytes > OBJECT_BYTES_MAX, compose_key, f"{total_bytes} bytes exceed an object's limit of 1 MiB", BREAKS
    )


def _needs_init_container(entry: _File) -> bool:
    """Return whether access to a file depends on an owner or a special mode bit, which Kubernetes cannot set."""
    # A file is private if its owner or its group may read or execute it, but others may not.
    is_read_private = entry.mode & (stat.S_IRUSR | stat.S_IRGRP) and not entry.mode & stat.S_IROTH
    is_execute_private = entry.mode & (stat.S_IXUSR | stat.S_IXGRP) and not entry.mode & stat.S_IXOTH
    is_private = is_read_private or is_execute_private
    has_non_root_owner = entry.uid or entry.gid
    has_special_bits = entry.mode > FILE_MODE_MAX  # setuid, setgid or sticky
    return bool(has_non_root_owner and is_private) or has_special_bits


def _build_data_fields(kind: str, files: dict[str, bytes]) -> Document:
    """Return the fields of a Secret or a ConfigMap that hold these contents."""
    base64_files = {key: base64.b64encode(content).decode() for key, content in files.items()}
    if kind == "Secret":
        return {"type": "Opaque", "data": base64_files}

    # A ConfigMap's `data` takes only UTF-8.
    text_files = {}
    for key, content in files.items():
        text = content.decode(errors="ignore")
        is_valid_utf8 = text.encode() == content
        if is_valid_utf8:
            text_files[key] = text
            del base64_files[key]
    return {"data": text_files, "binaryData": base64_files}
