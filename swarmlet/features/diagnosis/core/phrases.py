"""Classifies the error messages of libraries, shells, runtimes and servers by the cause that they claim.

- A match is only a claim. A rule names the cause only if a measurement supports it.
- The first matching table entry wins, so specific entries come before general ones: Java's 'OutOfMemoryError: unable to
  create native thread' is about pids, and an unreadable config is about permissions.
- Phrases are lower-case plain text separated by `|`, and `…` matches any text. They are not regular expressions, so
  matching is linear in the container's output.
- Each phrase must start at a word boundary.
"""

import re
from collections.abc import Sequence
from itertools import chain, product

from swarmlet.features.diagnosis.core.hypotheses import RootCause


def _combine_phrases(subjects: str, predicates: str) -> str:
    """Build phrases that combine every subject with every predicate, in both orders."""
    return "|".join(f"{a}…{b}|{b}…{a}" for a, b in product(subjects.split("|"), predicates.split("|")))


_ABSENT = "no such file|not found|does not exist|doesn't exist|missing|enoent|filenotfound|nosuchfile|is empty"
_UNREADABLE = (
    "can't open|cannot open|could not open|can't read|cannot read|could not read|unable to read|failed to read"
)
_MALFORMED = "invalid|syntax|pars|malformed|unknown|unexpected|unrecognized|bad |contains errors|duplicate|not allowed"
_CONFIGS = ".conf|.cnf|.cfg|.yaml|.yml|.toml|.ini |.ini:"
_SECRET_FILES = "/secrets/|password_file}|secret_file}|token_file}|key_file}"
"""Crash records show a variable's value as `${NAME}`, so `password_file}` matches the path in `*_PASSWORD_FILE`."""
_UNSET = "not set|unset|missing|required|must be|not defined|undefined|empty|not found|not specified|not provided"

# Each entry has a root cause and the phrases that suggest it. `|` separates phrases, and `…` matches any text.
# The first matching entry wins, so a cause may have several entries with different precedence.
_TABLE = (
    (RootCause.MISSING_MOUNT, "of the bind mount on…does not exist|does not exist on…: create it"),
    (RootCause.LINKED_MOUNT, "is a symbolic link on this node"),
    (RootCause.WRONG_ARCHITECTURE, """wrong elf class|no matching manifest for|no image found in…for architecture
        |platform…does not match|cpu does not support|requires a cpu with"""),
    (RootCause.PIDS_LIMIT, """can't fork|cannot fork|could not fork|unable to fork|failed to fork|fork: retry
        |fork…resource temporarily unavailable|vfork: resource|fork() failed|fork failed|pthread_create|uv_thread_create
        |unable to create…native thread|failed to create new os thread|can't start new thread|spawn…eagain
        |can't create a new thread"""),
    (RootCause.OPEN_FILES_LIMIT, "too many open files|emfile|no file descriptors available"),
    (RootCause.DISK_FULL, """no space left on device|enospc|disk quota exceeded|disk is full|disk full|errcode: 28
        |not enough space on|out of disk space|no space left"""),
    (RootCause.DEPENDENCY_FULL, """too many clients|too many connections|remaining connection slots|max_user_connections
        |max number of clients|no more connections allowed|worker_connections are not enough
        |connection limit…exceeded|connection limit…reached|max…connections…reached"""),
    (RootCause.OUT_OF_MEMORY, """out of memory|outofmemory|memoryerror|cannot allocate memory|bad_alloc|enomem
        |allowed memory size of|memory allocation of…failed"""),
    (RootCause.READ_ONLY_PATH, "read-only file system|read-only filesystem|erofs|readonly database"),
    (RootCause.PORT_CONFLICT, """address already in use|address in use|eaddrinuse|port…already in use
        |port is already allocated|is another program's on this host"""),
    # `|` separates phrases, and `…` matches any text. The first match wins, so this phrase is listed apart from the
    # others of its cause: its message may also say "certificate has expired".
    (RootCause.CLOCK_SKEW, "current time…is before"),
    (RootCause.CERTIFICATE_EXPIRED, """certificate has expired|certificate expired|certificate is expired
        |cert_has_expired|certificateexpired|certificate_expired|expired certificate|certificate…expired"""),
    (RootCause.CLOCK_SKEW, """not yet valid|not valid yet|cert_not_yet_valid|certificatenotyetvalid|clock skew
        |requesttimetooskewed|used before|issued in the future|signature expired|clock…out of sync|clock drift"""),
    (RootCause.INCOMPATIBLE_VERSION, """incompatible…version|version…incompatible|incompatible with server
        |not compatible with…version|can't handle…version|unsupported…format version|unsupportedclassversionerror
        |compiled against a different|cannot import name '…' from '|downgrade…not supported"""),
    (RootCause.MISSING_LIBRARY, """error while loading shared libraries|error loading shared library|error relocating
        |cannot open shared object|symbol lookup error|glibc…not found|modulenotfounderror|no module named
        |cannot find module|cannot find package|err_module_not_found|noclassdeffounderror|classnotfoundexception
        |unsatisfiedlinkerror|cannot load such file|can't locate…in @inc|could not load file or assembly
        |can't load library|uncaught error: class…not found|call to undefined function|could not find driver"""),
    (RootCause.BAD_CREDENTIALS, """password authentication failed|access denied for user|wrongpass|noauth
        |authentication failed|access_refused|invalid password|invalid credentials|401 unauthorized"""),
    (RootCause.PERMISSION_DENIED, """permission denied|eacces|eperm|operation not permitted|accessdeniedexception
        |has wrong ownership|has invalid permissions|is not writable"""),
    (RootCause.MISSING_SECRET,
     "its secrets and configs (|" + _combine_phrases(_SECRET_FILES, f"{_ABSENT}|{_UNREADABLE}")),
    (RootCause.MISSING_VARIABLE, """unbound variable|parameter not set|parameter null or not set|you must specify…_
        |could not resolve placeholder|password is not specified|password option is not specified|required key…missing
        |set the…environment variable|""" + _combine_phrases("environment variable|env var|env ", _UNSET)),
    (RootCause.UNKNOWN_HOSTNAME, """no such host|name or service not known|name does not resolve|bad address '|enotfound
        |eai_again|failure in name resolution|unknownhostexception|could not translate host name|could not resolve
        |can't resolve|cannot resolve|unable to resolve|failed to resolve|host not found|unknown…server host|nxdomain
        |unknown host|getaddrinfo|gaierror|could not be resolved|no address associated|lookup…server misbehaving"""),
    (RootCause.UPSTREAM_TIMEOUT, """timed out|i/o timeout|deadline exceeded|deadline_exceeded|etimedout|esockettimedout
        |sockettimeoutexception|timeouterror|timeoutexception|readtimeout|connecttimeout|gateway time|timeout expired
        |timeout…exceeded|timeout after|timeout waiting|timeout while|upstream timeout|due to statement timeout"""),
    (RootCause.DEPENDENCY_MISSING, """connection refused|econnrefused|connection…refused|can't connect|cannot connect
        |could not connect|couldn't connect|unable to connect|failed to connect|no route to host|ehostunreach
        |unreachable|not reachable|cannot reach|can't reach|connection reset|econnreset|communications link failure
        |server closed the connection|server has gone away|lost connection|no live upstreams|bad gateway
        |error getting response|empty reply from server|socket hang up|prematurely closed|remote end closed"""),
    (RootCause.BAD_CONFIGURATION, """unknown directive|bad directive|config file error|yaml: line|yaml: unmarshal
        |yaml.scanner|yaml.parser|yamlexception|tomldecodeerror|toml: line|mapping values are not allowed
        |unknown variable '|syntax error on line|""" + _combine_phrases(_CONFIGS, _MALFORMED)),
    (RootCause.WRONG_COMMAND, """executable file…not found|command not found|sh: …: not found|applet not found
        |does not exist in its image|exec…no such file or directory|can't execute|bad interpreter|unknown flag
        |unknown option|unrecognized option|unrecognized arguments|invalid option|illegal option
        |bad option|flag provided but not defined|could not find or load main class|unable to access jarfile
        |missing script|python…can't open file|sh: can't open '|needs a command|no command or entrypoint
        |can't be run: no such file|unknown long flag|unknown short…flag|no such option|no such command
        |exec format error|cannot execute binary file"""),
)  # fmt: skip


def _parse_table() -> list[tuple[RootCause, list[str]]]:
    """Return each phrase's cause and literal parts, in the order of the table."""
    parsed = []
    for cause, phrases in _TABLE:
        single_line = re.sub(r"\n *", "", phrases)
        for phrase in single_line.split("|"):
            parsed.append((cause, phrase.split("…")))
    return parsed


_DATABASE_REFUSALS = (
    "password authentication failed",  # PostgreSQL
    "access denied for user…using password",  # MySQL
    "mongo…authentication failed",
    "pymongo…authentication failed",
    "authentication failed against",  # Prisma
)
_PHRASES = _parse_table()
_PARTS = set(chain.from_iterable(parts for _, parts in _PHRASES))

VARIABLE = re.compile(r"\b[A-Z][A-Z0-9]{0,30}_[A-Z0-9_]{1,60}\b")
# After a variable's name, "must be" counts only if "set", "defined", "provided" or "specified" follows.
_UNSET_AFTER_NAME = _UNSET.replace("must be", "must be (?:set|def|prov|spec)")
_UNSET_VARIABLE = re.compile(
    # The name, up to two words, and a phrase such as "not set".
    rf"{VARIABLE.pattern}\W{{1,3}}(?:\w{{1,12}} ){{0,2}}(?:{_UNSET_AFTER_NAME})"
    # Or a phrase such as "missing", and the name soon after it.
    rf"|(?i:missing|keyerror|key not found|please set|undefined)\b.{{1,30}}{VARIABLE.pattern}"
)
"""Matches messages such as "DB_URL is not set" and "missing DB_URL"."""
STACK_FRAME = re.compile(r'\s+(at |File "|from |/\S+\.go:)')
_REQUEST = re.compile(r'"(GET|HEAD|POST|PUT|PATCH|DELETE) [^"]{1,400}"')
"""Matches a request in an access log, whose text any internet client controls."""


def classify_log_lines(lines: Sequence[str]) -> list[RootCause | None]:
    """Return the root cause that each log line indicates, or None for lines that match nothing."""
    # Discard the phrases that cannot match any line, before the lines are searched one by one.
    whole_text = "\n".join(lines).lower()
    present_parts = {part for part in _PARTS if part in whole_text}
    candidates = [(cause, parts) for cause, parts in _PHRASES if present_parts.issuperset(parts)]

    causes: list[RootCause | None] = []
    for line in lines:
        if STACK_FRAME.match(line):
            causes.append(None)
        else:
            causes.append(_classify_line(_REQUEST.sub("", line), candidates))
    return causes


def is_database_refusal(line: str) -> bool:
    """Return whether a line says that a database has refused a login."""
    return any(_matches_phrase(line.lower(), phrase.split("…")) for phrase in _DATABASE_REFUSALS)


def _classify_line(line: str, candidates: list[tuple[RootCause, list[str]]]) -> RootCause | None:
    """Return the cause of the first candidate phrase that occurs in a line, or None."""
    text = line.lower()
    matched = next((cause for cause, parts in candidates if _matches_phrase(text, parts)), None)
    # A message about an unset variable is more specific than a general configuration error, so it takes precedence.
    lacks_specific_match = matched in (None, RootCause.BAD_CONFIGURATION)
    may_name_variable = "_" in line  # a cheap test that saves most lines the regular expression
    if lacks_specific_match and may_name_variable and _UNSET_VARIABLE.search(line):
        return RootCause.MISSING_VARIABLE
    return matched


def _matches_phrase(text: str, parts: list[str]) -> bool:
    """Return whether all literal parts of a phrase occur in the text in order, each at the start of a word."""
    position = 0
    for part in parts:
        position = text.find(part, position)
        # Skip occurrences in the middle of a word.
        while position > 0 and part[0].isalpha() and text[position - 1].isalpha():
            position = text.find(part, position + 1)
        if position < 0:
            return False
        position += len(part)
    return True
