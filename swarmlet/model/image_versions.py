"""Read versions from image tags, and choose the newer ones among a repository's tags. Pure.

Tags follow no standard, so a tag is compared only with tags of the same shape: the same text around its version (the
*variant*), and as many numbers (the *precision*). A tag of any other form has no version. Source: Renovate's `docker`
versioning.
"""

import re
from collections.abc import Iterable
from enum import StrEnum
from typing import NamedTuple

from packaging.version import Version

MAJOR_STEP_MAX = 4
"""Images skip a few major versions, as Java does from 17 to 21. A larger step leads to an abandoned scheme's tags."""
COUNTER_DIGITS_MAX = 4
"""A longer single number that is no date is a commit hash or a build's id."""

_PREFIX = r"(?!latest)(?P<prefix>[A-Za-z][\w.-]*-v|(?:[A-Za-z][A-Za-z0-9]*[-_])*[A-Za-z]*\.?)"
"""Matches the text before a version. It may have numbers of its own, as in `alpine3.19-v17.5` and `amd64-1.2`."""
_DATE = r"(?P<date>20\d\d-?[01]\d-?[0-3]\d(?:T?\d\d-?\d\d-?\d\dZ?)?)"
_DATED_TAG = re.compile(_PREFIX + _DATE + r"(?P<rebuild>\.\d{1,3})?(?P<suffix>[-._].*)?")
_NUMBERED_TAG = re.compile(_PREFIX + r"(?P<numbers>\d{1,14}(?:\.\d{1,14})*)(?P<suffix>[-_].*|\.[A-Za-z].*)?")
_BUILD_COUNTER = re.compile(r"^[-_](\d{1,3})(?=$|-[a-z])|-(?:ls|r)(\d{1,6})$")
"""Matches the number of a rebuild in a suffix, as in `21.0.3_9-jre`, `4.0.9-ls250` and `16.3.0-debian-12-r14`."""
_BUILD_TIME = re.compile(r"-(1[5-9]\d{8})")
"""Matches a suffix that is a Unix time, as in Red Hat's `9.7-1773204619`."""
_COMMIT_HASH = re.compile(r"(?<![0-9A-Za-z])g?[0-9a-f]{7,64}(?![0-9A-Za-z])")
_PRE_RELEASE = re.compile(
    r"(?i)(?<![a-z])(alpha|beta|rc|dev|develop|pre|preview|nightly|snapshot|canary|unstable|pr|sha|commit)(?![a-z])"
)


class UpdateKind(StrEnum):
    """How far an update goes, in ascending order."""

    DIGEST = "digest"
    """The same tag, which now names another image."""
    PATCH = "patch"
    MINOR = "minor"
    MAJOR = "major"

    @property
    def rank(self) -> int:
        """The position in ascending order."""
        return list(UpdateKind).index(self)


class TagVersion(NamedTuple):
    """The version in a tag."""

    tag: str
    shape: tuple[str, int, str]
    """The prefix, the precision and the suffix, without the parts that identify a build. A date has the precision 0."""
    number: Version
    build: int = 0

    @property
    def order(self) -> tuple[Version, int]:
        """The sort key among versions of one shape."""
        return self.number, self.build

    @property
    def prefix(self) -> str:
        """The text before the version. Versions with different prefixes may count different things."""
        return self.shape[0]

    @property
    def variant(self) -> str:
        """The text after the version, such as `-alpine`."""
        return self.shape[2]

    @property
    def is_date(self) -> bool:
        """Whether the version is a date, which says nothing about compatibility."""
        return self.shape[1] == 0

    def classify_update(self, newer: "TagVersion") -> UpdateKind:
        """Return the kind of the update from this version to a newer one."""
        if self.number.major != newer.number.major:
            return UpdateKind.MAJOR
        return UpdateKind.MINOR if self.number.minor != newer.number.minor else UpdateKind.PATCH


def parse_tag(tag: str) -> TagVersion | None:
    """Return the version in a tag, or None for a pre-release, a commit hash or an unknown scheme."""
    if _PRE_RELEASE.search(tag):
        return None
    if match := _DATED_TAG.fullmatch(tag):
        # Dates with and without a time of day are different schemes.
        digits = re.sub(r"\D", "", match["date"])
        prefix = f"{match['prefix']}{len(digits)}"
        return _build_version(tag, prefix, 0, digits + (match["rebuild"] or ""), match["suffix"] or "")

    match = _NUMBERED_TAG.fullmatch(tag)
    if match is None or _COMMIT_HASH.fullmatch(tag):
        return None
    numbers = match["numbers"].split(".")
    if len(numbers) == 1 and len(numbers[0]) > COUNTER_DIGITS_MAX:
        return None
    return _build_version(tag, match["prefix"], len(numbers), match["numbers"], match["suffix"] or "")


def has_unordered_version(tag: str) -> bool:
    """Return whether a tag seems to name one build, such as `2.0-rc1` or a commit, whose successors cannot be told."""
    is_moving = tag.startswith("latest") or not re.search(r"\d", tag)
    return not is_moving and parse_tag(tag) is None


def list_newer_versions(current: TagVersion, tags: Iterable[str]) -> list[TagVersion]:
    """Return the versions of the same shape that are newer than the current one, the oldest first."""
    versions = []
    for tag in tags:
        version = parse_tag(tag)
        if version is not None and version.shape == current.shape and version.order > current.order:
            versions.append(version)
    return sorted(versions, key=lambda version: version.order)


def list_successors(current: TagVersion, tags: Iterable[str]) -> list[TagVersion]:
    """Return the newer versions without those that seem to belong to another scheme, the oldest first."""
    successors = []
    previous = current
    for version in list_newer_versions(current, tags):
        if not current.is_date and version.number.major > previous.number.major + MAJOR_STEP_MAX:
            break
        # A counter does not grow by that many digits. The number is a date, as in `1.20231001.0` beside `1.4.10`.
        number_pairs = zip(current.number.release[1:], version.number.release[1:], strict=False)
        if all(len(str(new)) - len(str(old)) <= COUNTER_DIGITS_MAX for old, new in number_pairs):
            successors.append(version)
            previous = version
    return successors


def choose_updates(current_tag: str, tags: Iterable[str]) -> dict[UpdateKind, str]:
    """Return the newest tag for each kind of update, from all tags of a repository."""
    current = parse_tag(current_tag)
    if current is None:
        return {}
    return {current.classify_update(version): version.tag for version in list_successors(current, tags)}


def classify_update(old_tag: str, new_tag: str) -> UpdateKind:
    """Return the kind of an update from one tag to the same tag, or to a newer version of it."""
    old = parse_tag(old_tag)
    new = parse_tag(new_tag)
    return old.classify_update(new) if old and new and old_tag != new_tag else UpdateKind.DIGEST


def is_older(tag: str, other_tag: str) -> bool:
    """Return whether a tag has a lower version than another, in as many numbers as both have."""
    version = parse_tag(tag)
    other = parse_tag(other_tag)
    if version is None or other is None:
        return False
    if version.shape == other.shape:
        return version.order < other.order
    precision = min(version.shape[1], other.shape[1])
    return version.number.release[:precision] < other.number.release[:precision]


def _build_version(tag: str, prefix: str, precision: int, number: str, suffix: str) -> TagVersion:
    counter = _BUILD_COUNTER.search(suffix)
    build = int(counter[1] or counter[2]) if counter else 0
    if build_time := _BUILD_TIME.fullmatch(suffix):
        build = int(build_time[1])
    variant = _COMMIT_HASH.sub("HASH", _BUILD_COUNTER.sub("-BUILD", suffix))
    return TagVersion(tag, (prefix, precision, variant), Version(number), build)
