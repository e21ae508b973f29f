"""Read a build's inputs on the client, fingerprint them, and pack them for an engine.

The ignore rules are applied here, so every engine sees the same files and the fingerprint covers exactly those.

Invariants:
- The file of a build secret is never in the context, whatever the rules say (containers/podman#28334), and the rules
  never drop a secret (containers/podman#25314).
- Symbolic links inside the context are packed as links and never followed.
"""

import hashlib
import io
import json
import os
import posixpath
import stat
import tarfile
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import IO, NamedTuple

from swarmlet._util import strict_paths
from swarmlet._util.no_follow import open_regular_file
from swarmlet._util.text_files import read_text
from swarmlet.compose import BuildSpec
from swarmlet.errors import ActionFailed
from swarmlet.features.images.building.core.arguments import create_build_redactor
from swarmlet.features.images.building.core.dockerfile import adapt_to_podman, list_source_patterns
from swarmlet.features.images.building.core.ignore import IgnoreRules
from swarmlet.features.images.building.core.messages import PACKED_DOCKERFILE, PACKED_SECRET
from swarmlet.features.images.building.core.references import ImageReplacer, Platforms, Replace
from swarmlet.model.redaction import Redactor

IGNORE_FILES = (".containerignore", ".dockerignore")
_NEVER_PACKED_FILES = (PACKED_DOCKERFILE, f"{PACKED_DOCKERFILE}.dockerignore", *IGNORE_FILES)
"""The user's files that are never packed, because swarmlet applies or replaces them."""
_ENGINE_IGNORE_PATTERNS = (*_NEVER_PACKED_FILES, PACKED_SECRET.format("*"), "*/**/podman-build-secret*")
"""The patterns of the generated `.dockerignore`, which keep `COPY` from seeing the Dockerfile and the secrets.

Podman's remote client adds a second copy of each secret to the context, under the path of its temporary file.
"""


class _ContextEntry(NamedTuple):
    """A file, a directory or a symbolic link in the build context."""

    status: os.stat_result
    content: str
    """A file's hash, a link's target, or "" for a directory."""


class BuildContext:
    """The inputs of one build. Its methods and its constructor raise `ActionFailed` and `OSError`."""

    def __init__(
        self, spec: BuildSpec, folder: Path, variables: Mapping[str, str], secret_files: Iterable[Path]
    ) -> None:
        """Read the Dockerfile and hash the context.

        Args:
            spec: The service's `build` section.
            folder: The directory of the Compose file.
            variables: The client's variables.
            secret_files: The files that hold build secrets, of any service.
        """
        self.spec = spec
        self._folder = folder
        self._variables = variables
        self._root = (folder / Path(spec.context).expanduser()).resolve()
        if not strict_paths.is_dir(self._root):
            remedy = "correct 'build', or remove it to run 'image' as it is"
            raise ActionFailed("BuildFailed", f"the build context {self._root} is not a directory: {remedy}")

        # An argument without a value takes the client's variable, and is left out if that is not set.
        values = {name: variables.get(name) if value is None else value for name, value in spec.args.items()}
        self.args = {name: value for name, value in values.items() if value is not None}

        # Read the Dockerfile and the ignore rules. An ignore file named after the Dockerfile takes precedence.
        names = _list_dockerfile_names(spec)
        dockerfile = self._find_file(names) or self._root / names[0]
        self.dockerfile = spec.dockerfile_inline or read_text(dockerfile)
        ignore_file = self._find_file([f"{dockerfile}.dockerignore", *IGNORE_FILES])
        self._rules = IgnoreRules(read_text(ignore_file) if ignore_file else "")

        # Secret files are identified by inode, so that a hard link to one is also left out of the context.
        secret_statuses = [path.stat() for path in secret_files if strict_paths.exists(path)]
        self._secret_inodes = {(status.st_dev, status.st_ino) for status in secret_statuses}
        self._entries = dict(self._walk(""))
        """Everything that the ignore rules let through, by path relative to the context."""
        self.bases: dict[str, str] = {}
        """The identity of each base image, by its name in the Dockerfile. It is part of the fingerprint.

        The value is the digest of another service's image, a directory's fingerprint, or an image's name.
        """
        self.base_codes: dict[str, str] = {}
        """The result of `identify_code` for each base that is built from the project."""
        self.is_unchanged = True
        """False if a file changed between hashing and packing, so that the fingerprint does not describe the image."""

    def contains(self, path: Path) -> bool:
        """Return whether a file is part of the context."""
        return os.path.relpath(path.resolve(), self._root) in self._entries

    def fingerprint(self) -> str:
        """Return a hash of the inputs other than secrets, upstream images, file times and the cluster's platforms."""
        spec = self.spec
        inputs = (self._hash_files("."), self.dockerfile, self.args, spec.target, spec.labels, sorted(spec.secrets))
        text = json.dumps((inputs, sorted(spec.platforms), self.bases), sort_keys=True)
        return hashlib.sha256(text.encode()).hexdigest()

    def identify_code(self) -> str:
        """Return a hash by which the same code is recognized in another checkout, commit or build.

        Unlike the fingerprint, it leaves out labels, Git's own files, the umask, and files that no step can read.
        """
        has_links = any(stat.S_ISLNK(entry.status.st_mode) for entry in self._entries.values())
        patterns = ["*"] if has_links else list_source_patterns(self.dockerfile)
        files = []
        for name, entry in self._entries.items():
            is_used = any(fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}/*") for pattern in patterns)
            if is_used and entry.content and ".git" not in name.split("/"):
                files.append((name, bool(entry.status.st_mode & stat.S_IXUSR), entry.content))
        inputs = (files, self.dockerfile, self.args, self.spec.target, self.bases | self.base_codes)
        return hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()

    def read_secrets(self) -> dict[str, bytes]:
        """Return the build's secrets by id."""
        secrets = {}
        for id_, source in self.spec.secrets.items():
            if source.file:
                secrets[id_] = (self._folder / Path(source.file).expanduser()).read_bytes()
            elif source.variable in self._variables:
                secrets[id_] = os.fsencode(self._variables[source.variable])
            else:
                raise ActionFailed("BuildFailed", f"the build secret {id_} is missing: set {source.variable}")
        return secrets

    def redactor(self) -> Redactor:
        """Return the redactor for the build's output."""
        return create_build_redactor(self.args, self.read_secrets().values())

    def render_dockerfile(self, platforms: Platforms, replace: Replace, *, is_podman: bool = False) -> str:
        """Return the Dockerfile for an engine, with each image name replaced by the result of `replace`."""
        spec = self.spec
        target, native = platforms
        replacer = ImageReplacer(platforms, replace, spec.contexts, pins_platforms=is_podman and target != native)
        dockerfile = replacer.rewrite(self.dockerfile, self.args, spec.target)
        if not is_podman:
            return dockerfile

        # Podman's cache ignores changes to the files that a step mounts, so such a step gets a hash: of those files,
        # or of all the build's inputs if `source` is empty.
        stack = posixpath.dirname(spec.repository)  # the repository is STACK/NAME
        return adapt_to_podman(
            dockerfile, stack, target, lambda source: self._hash_files(source) if source else self.fingerprint()
        )

    def pack(self, output: IO[bytes], dockerfile: str, secrets: Iterable[bytes] = ()) -> None:
        """Write the context as a tar archive, with the Dockerfile and the secrets under names that `COPY` ignores."""
        # Podman's remote client copies the secrets into the context, at random paths below `tmp/` or the like, which
        # would defeat the build cache. So ignore those directories, except any that the user's context contains.
        top_of_temporary_path = Path(tempfile.gettempdir()).parts[1:2]  # ("var",) for /var/tmp
        temporary_directories = {"tmp", "var", *top_of_temporary_path} - self._entries.keys()
        ignore_text = "\n".join((*_ENGINE_IGNORE_PATTERNS, *sorted(temporary_directories)))
        added_files = {PACKED_DOCKERFILE: dockerfile.encode(), ".dockerignore": ignore_text.encode()}
        added_files |= {PACKED_SECRET.format(index): secret for index, secret in enumerate(secrets)}
        with tarfile.open(fileobj=output, mode="w") as archive:
            for name, content in added_files.items():
                member = tarfile.TarInfo(name)
                member.size = len(content)
                member.mode = 0o600
                archive.addfile(member, io.BytesIO(content))

            for name, entry in self._entries.items():
                status = entry.status
                member = tarfile.TarInfo(name)
                member.mode = stat.S_IMODE(status.st_mode)
                member.mtime = int(status.st_mtime)
                if stat.S_ISREG(status.st_mode):
                    with open_regular_file(self._root / name) as file:
                        member.size = os.fstat(file.fileno()).st_size
                        archive.addfile(member, file)
                        packed_status = os.fstat(file.fileno())
                    # A file that was modified after it was hashed makes the fingerprint invalid.
                    is_same_size = packed_status.st_size == status.st_size
                    self.is_unchanged &= is_same_size and packed_status.st_ctime_ns == status.st_ctime_ns
                else:
                    link_target = entry.content  # empty for a directory
                    member.type = tarfile.SYMTYPE if link_target else tarfile.DIRTYPE
                    member.linkname = link_target
                    archive.addfile(member)
        output.seek(0)

    def _find_file(self, names: Iterable[str]) -> Path | None:
        """Return the first of some paths, relative to the context, that is a file."""
        return next(filter(strict_paths.is_file, (self._root / name for name in names)), None)

    def _hash_files(self, source: str) -> str:
        """Hash the entries at and below a path of the context.

        If the path is a link or is not an entry, it could lead to any file, so all entries are hashed.
        """
        path = posixpath.normpath(source.lstrip("/") or ".")
        is_known_path = path in self._entries and not stat.S_ISLNK(self._entries[path].status.st_mode)
        entries = [
            (name, entry.status.st_mode, entry.content)
            for name, entry in self._entries.items()
            if not is_known_path or f"{name}/".startswith(f"{path}/")
        ]
        return hashlib.sha256(json.dumps(entries).encode()).hexdigest()

    def _walk(self, prefix: str) -> Iterator[tuple[str, _ContextEntry]]:
        """Yield the entries below a directory that belong in the context. `prefix` is "" or ends with a slash."""
        for path in sorted((self._root / prefix).iterdir()):
            name = prefix + path.name
            status = path.lstat()
            is_excluded = self._rules.excludes(name)
            if stat.S_ISDIR(status.st_mode):
                # An exception (`!pattern`) can include a file inside an excluded directory, which is then packed too.
                may_have_included_files = not is_excluded or self._rules.may_include_below(name)
                children = list(self._walk(f"{name}/")) if may_have_included_files else []
                if children or not is_excluded:
                    yield from ((name, _ContextEntry(status, "")), *children)
            elif is_excluded or name in _NEVER_PACKED_FILES or (status.st_dev, status.st_ino) in self._secret_inodes:
                continue
            elif stat.S_ISLNK(status.st_mode):
                yield name, _ContextEntry(status, str(path.readlink()))
            elif stat.S_ISREG(status.st_mode):
                with open_regular_file(path) as file:
                    digest = hashlib.file_digest(file, "sha256").hexdigest()
                yield name, _ContextEntry(status, digest)


def has_sources(spec: BuildSpec, folder: Path) -> bool:
    """Return whether a build's Dockerfile is on this machine. `folder` is the directory of the Compose file."""
    root = folder / Path(spec.context).expanduser()
    if spec.dockerfile_inline:
        return strict_paths.is_dir(root)
    return any(strict_paths.is_file(root / name) for name in _list_dockerfile_names(spec))


def _list_dockerfile_names(spec: BuildSpec) -> list[str]:
    return [spec.dockerfile] if spec.dockerfile else ["Dockerfile", "Containerfile"]
