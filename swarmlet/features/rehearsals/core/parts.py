"""The division of a profile into parts, each small enough to decode without stalling an event loop."""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from swarmlet.features.rehearsals.core.profiles import DatabaseProfile, FileProfile, VolumeProfile

FILES_PER_PART = 5000


def split_profile(profile: VolumeProfile) -> Iterator[VolumeProfile]:
    """Yield parts that have one table, or some files. A database without tables precedes the parts with its tables."""
    yield replace(profile, databases=(), files=())
    for database in profile.databases:
        yield VolumeProfile(profile.volume, databases=(replace(database, tables=()),))
        for table in database.tables:
            yield VolumeProfile(profile.volume, databases=(replace(database, tables=(table,), indexes=None),))
    for start in range(0, len(profile.files), FILES_PER_PART):
        yield VolumeProfile(profile.volume, files=profile.files[start : start + FILES_PER_PART])


def join_parts(volume: str, parts: Iterable[VolumeProfile]) -> VolumeProfile:
    """Combine the parts of one or more profiles of different things on a volume."""
    profile = VolumeProfile(volume)
    databases: list[DatabaseProfile] = []
    files: list[FileProfile] = []
    for part in parts:
        files += part.files
        for database in part.databases:
            if database.tables and databases:
                databases[-1] = replace(databases[-1], tables=databases[-1].tables + database.tables)
            else:
                databases.append(database)
        profile = replace(
            profile,
            servers=profile.servers + part.servers,
            idle_databases=profile.idle_databases + part.idle_databases,
            unreadable_databases=profile.unreadable_databases | part.unreadable_databases,
            file_count=profile.file_count + part.file_count,
            file_divisor=max(profile.file_divisor, part.file_divisor),
            are_files_sampled=profile.are_files_sampled or part.are_files_sampled,
            errors=profile.errors + part.errors,
        )
    return replace(profile, databases=tuple(databases), files=tuple(files))
