"""Which files in a container its programs can do without."""

DISPOSABLE_DIRECTORIES = ("/tmp/", "/run/", "/var/run/", "/var/cache/")  # nosec B108 # paths in a container
"""The Filesystem Hierarchy Standard lets no program rely on their content."""
BYTECODE_DIRECTORY = "/__pycache__/"


def is_disposable_path(path: str) -> bool:
    """Return whether a program must expect that an absolute path in its container is deleted."""
    directory = f"{path}/"
    return directory.startswith(DISPOSABLE_DIRECTORIES) or BYTECODE_DIRECTORY in directory
