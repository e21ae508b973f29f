"""What differs in the restic repositories that version 1 has made for volumes.

They are read as they are and never converted, since a restored cluster must not change a repository, and the earlier
version must still be able to restore from it. Their paths, files, manifests and dumps are the present ones.
"""

import hmac
from collections.abc import Mapping


def derive_volume_password(main_password: str, path: str) -> str:
    """Return the password of a volume's restic repository. It stays when later versions add backups there.

    It allows quick guesses of the main password, so a worker may get it only for a repository that it opens.
    """
    return hmac.digest(main_password.encode(), path.encode(), "sha256").hex()


def convert_backup_tag(fields: Mapping[str, object], snapshot_id: str) -> dict[str, object]:
    """Return the fields of a snapshot's record in the present format. In version 1, a backup had its snapshot's id."""
    return {"id": snapshot_id, **fields}
