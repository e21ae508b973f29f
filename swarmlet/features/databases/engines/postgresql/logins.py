"""Give a sanitized copy of PostgreSQL's files another server's passwords, and erase what the sanitizer has deleted."""

from swarmlet.features.databases.engines.postgresql.client import CLIENT
from swarmlet.features.databases.logins import Account, LoginTransfer

_LIST = r"""
sql <<'SQL'
SELECT 'version ' || encode(convert_to((current_setting('server_version_num')::int / 10000)::text, 'UTF8'), 'hex');
SELECT 'database ' || encode(convert_to(datname, 'UTF8'), 'hex') FROM pg_database WHERE NOT datistemplate;
SELECT 'account ' || encode(convert_to(rolname, 'UTF8'), 'hex') || '   '
  || encode(convert_to(coalesce(rolpassword, ''), 'UTF8'), 'hex') FROM pg_authid WHERE rolcanlogin;
SELECT 'listed';
SQL
"""
# Deleted rows stay in the tables' pages, in the planner's statistics and in the log, all of which the copy takes along.
# `vacuumdb` logs in again for each database, so it comes before the change of the passwords.
_ERASE_ROWS = r"""
vacuumdb --no-password --quiet --all --analyze-only || exit
vacuumdb --no-password --quiet --all --full || exit
"""
# A recycled segment of the log keeps its old content until it is written again, so each is used once, and then removed.
_ERASE_LOG = r"""
VACUUM FULL pg_authid;
ALTER SYSTEM SET wal_recycle = off;
SELECT pg_reload_conf();
SELECT 'SELECT pg_logical_emit_message(false, '''', '''')', 'SELECT pg_switch_wal()' FROM pg_ls_waldir() \gexec
CHECKPOINT;
ALTER SYSTEM RESET wal_recycle;
"""


def _build_script(wanted: tuple[Account, ...], foreign: tuple[Account, ...]) -> str:
    statements = [_set_password(account.name, account.password_hash) for account in wanted]
    statements += [_set_password(account.name, b"") for account in foreign]
    changes = "".join(statements)
    return f"{CLIENT}{_ERASE_ROWS}sql >/dev/null <<'SQL'\n{changes}{_ERASE_LOG}SQL\n"


def _set_password(name: bytes, password_hash: bytes) -> str:
    """Return the statement that stores a hash as it is, or that removes the password for an empty one."""
    role = f"convert_from('\\x{name.hex()}', 'UTF8')"
    password = f"nullif(convert_from('\\x{password_hash.hex()}', 'UTF8'), '')"
    return f"SELECT format('ALTER ROLE %I PASSWORD %L', {role}, {password}) \\gexec\n"


TRANSFER = LoginTransfer(CLIENT + _LIST, _build_script, are_versions_strict=True)
