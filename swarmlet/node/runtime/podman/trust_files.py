"""The engine's signature policy, with one requirement more for one digest, for a moment.

Podman's API takes no policy: the service reads `policy.json` and `registries.d` at each pull. So the agent writes them.

Rules:
- All that the host requires of the image still holds, and nothing changes for any other image.
- The host's own file is kept as a hard link and renamed back, so it returns with its bytes, owner and mode. After a
  crash that happens before the next change. Where somebody wrote the file meanwhile, their version stays.

Sources: containers-policy.json(5), containers-registries.d(5). Decision record 0181.
"""

import json
import os
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from swarmlet.model.image_reference import ImageReference

SYSTEM_FOLDER = Path("/etc/containers")


def usual_folder() -> Path:
    return SYSTEM_FOLDER if os.geteuid() == 0 else Path.home() / ".config/containers"


def with_requirement(policy: Mapping[str, Any], image: ImageReference, added: Mapping[str, Any]) -> dict[str, Any]:
    """The engine takes the most specific scope alone, so the new one repeats what applied before."""
    transports = policy.get("transports", {})
    scopes = transports.get("docker", {})
    before = next((scopes[each] for each in _scopes(image) if each in scopes), policy["default"])
    return {**policy, "transports": {**transports, "docker": {**scopes, next(_scopes(image)): [added, *before]}}}


def _scopes(image: ImageReference) -> Iterator[str]:
    """The most specific first. Not its tag: a deployer can write any tag before a digest."""
    yield f"{image.repository}@{image.digest}"
    parts, labels = image.repository.split("/"), image.registry.partition(":")[0].split(".")
    yield from ("/".join(parts[:end]) for end in range(len(parts), 0, -1))
    yield from (".".join(("*", *labels[start:])) for start in range(1, len(labels)))
    yield ""


class TrustFiles:
    """All methods block, and raise `OSError`."""

    def __init__(self, folder: Path) -> None:
        self.policy = folder / "policy.json"
        self._saved = folder / ".policy.json.before-swarmlet"
        self._written = folder / ".policy.json.by-swarmlet"
        self._drop_in = folder / "registries.d/swarmlet.yaml"
        self._made_folder = folder / "registries.d/.by-swarmlet"
        self._lock = threading.RLock()

    def may_write(self) -> bool:
        return os.access(next(each for each in self.policy.parents if each.exists()), os.W_OK)

    def require(self, image: ImageReference, added: Mapping[str, Any]) -> None:
        """Until `restore`. Raises `ValueError` too, where the host's file is no policy."""
        with self._lock:
            self.restore()
            source = self.policy if self.policy.exists() else SYSTEM_FOLDER / self.policy.name
            try:
                wanted = with_requirement(json.loads(source.read_bytes()), image, added)
            except (KeyError, TypeError, AttributeError) as error:
                raise ValueError(f"{source} is no signature policy") from error
            if not self._drop_in.parent.exists():
                self._drop_in.parent.mkdir(parents=True)
                self._drop_in.parent.chmod(0o755)
                self._made_folder.touch()
            _publish(self._drop_in, {"docker": {next(_scopes(image)): {"use-sigstore-attachments": True}}})
            if source == self.policy:
                os.link(self.policy, self._saved, follow_symlinks=False)
            _publish(self._written, wanted)
            _publish(self.policy, wanted)

    def restore(self) -> None:
        with self._lock:
            if (
                self._written.exists()
                and self.policy.exists()
                and self._written.read_bytes() == self.policy.read_bytes()
            ):
                if os.path.lexists(self._saved):
                    self._saved.replace(self.policy)
                else:
                    self.policy.unlink()
            for file in (self._written, self._saved, self._drop_in):
                file.unlink(missing_ok=True)
            # A user's own folder, even an empty one, hides the system's.
            if [*self._made_folder.parent.glob("*")] == [self._made_folder]:
                self._made_folder.unlink()
                self._made_folder.parent.rmdir()


def _publish(file: Path, content: object) -> None:
    """At once, and for everybody to read: all users' engines fail on a file that they can't."""
    draft = file.with_name(".swarmlet-draft")
    with draft.open("w") as opened:
        json.dump(content, opened, indent=2)
        opened.flush()
        os.fchmod(opened.fileno(), 0o644)
        os.fsync(opened.fileno())
    draft.replace(file)
