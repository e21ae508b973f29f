"""What identifies a project's place in a Git repository, from any clone of it, and on its machine."""

from typing import Annotated

from pydantic import Field

from swarmlet.model.frozen import FrozenModel

MARKS_MAX = 20
MARK_CHARACTERS_MAX = 255
PATH_CHARACTERS_MAX = 4096
_Mark = Annotated[str, Field(max_length=MARK_CHARACTERS_MAX)]


class RepositoryPlace(FrozenModel):
    """The repository and the machine that a project's directory is in. An empty field is not known."""

    first_commits: tuple[_Mark, ...] = Field(default=(), max_length=MARKS_MAX)
    """The commits without a parent. A shallow clone does not have them."""
    names: tuple[_Mark, ...] = Field(default=(), max_length=MARKS_MAX)
    """The last parts of the remotes' URLs, which forks, mirrors and all protocols share."""
    path: str = Field(default="", max_length=PATH_CHARACTERS_MAX)
    """The directory, relative to the top of the work tree."""
    directory: _Mark = ""
    """As in `BundleOrigin`: a hash of the machine and the directory, which outlasts a rewritten history."""
    machine: _Mark = ""
    """A hash of the machine."""
    inode: _Mark = ""
    """A hash that a directory keeps when it is moved within its file system, and that a copy of it lacks."""
    is_name_implied: bool = False
    """The stack's name comes from the directory or its files, and the user has not given it for this deploy."""
