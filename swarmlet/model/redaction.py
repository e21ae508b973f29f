"""The redactor: the one place that finds credentials in text and replaces them. Pure.

It finds two kinds of credentials:
- Known values, also line by line, percent-encoded, escaped, in base64, or split by colours or line breaks.
- Unknown values, by their form: in URLs and connection strings, after a name such as `password=`, and issued tokens.

Callers only decide which values are secret. Redaction stops accidents: a program that wants to leak a value can print
it in another encoding.

Invariants:
- The time is linear in the length of the text, for each known value. No pattern scans a character again and again.
- The result has as many lines as the text.
- All matches are found in the original text, so overlapping secrets leave no remainder, and no placeholder is redacted.
"""

import json
import re
from base64 import b64encode
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate
from typing import NamedTuple
from urllib.parse import quote, unquote

from swarmlet.errors import quote_for_message
from swarmlet.model.evidence import strip_terminal_escapes
from swarmlet.model.token_formats import API_TOKEN_PREFIX, JOIN_TOKEN_PREFIX

HIDDEN = "(hidden)"
"""Stands for a value that is not shown."""
SOUNDS_SECRET = re.compile(
    r"(?i)pass|pwd|secret|token|credential|private|auth|salt|api[-_]?key|keys?(?![a-z])|(?<![a-z])pin$"
)
"""Matches part of the name of a variable or label whose value is probably a credential."""
_SOUNDS_LIKE_HOST = re.compile(r"(?i)(?:^|_)(?:host(?:name)?|domain|site|origin|url|server(?:_name)?|fqdn)s?$")
_ORIGIN = r"(?:https?://)?(?:[a-z0-9-]{1,24}\.){1,6}[a-z]{2,24}(?::[0-9]{1,5})?/?"
_HOSTS = re.compile(rf"{_ORIGIN}(?:[, ]{_ORIGIN}){{0,20}}")
"""Matches host names and origins. A login, a path, a query or a long label could hold a credential."""
SECRET_CHARS_MIN = 4
"""The shortest line or encoding of a secret that is searched for. Shorter strings would match by chance."""
BASE64_CHARS_MIN = 8
"""The shortest base64 encoding of a secret that is searched for."""
FRAGMENT_CHARS = 12
"""A word counts as a partial quote of a secret if it has this many consecutive characters in common with it."""
NAME_CHARS_MAX = 64
WHOLE_FILE_CHARS_MAX = 16_384
"""A longer multi-line secret is not searched for in encoded form as a whole.

That would be slow and add little, because the encodings of its single lines are searched for anyway.
"""
CONTEXT_CHARS_MAX = 256
"""How far the search looks back from a `://` for the scheme, and from a `@tcp(` for the user."""

_ORDINARY_WORD = re.compile(r".{0,7}|[a-z]{,12}|[\d.]{,15}")
"""Matches a value that is too common to hide everywhere: a short one, a lower-case word, or a number or IP address."""
_NO_CREDENTIAL = re.compile(
    rf"(\$\{{\w+\}}|{re.escape(HIDDEN)}|\.\.\.|/run/secrets/[\w./-]+|true|false|null|undefined)[\]}})]*"
)
"""Matches a value that only refers to a credential, or says that there is none."""
_INTERPOLATION = re.compile(r"(\$|\$\$?[A-Za-z_]\w*|\$\$?\{\w+(:?-)?\}|\$\{\w+:?\?[^}]*\}?|\$\$\(\w+)[\]})]*")
"""Matches a variable without a default value, or a command substitution.

In a configuration file, such a text only refers to a credential. In a program's output, it could be a password.
"""
_GO_JSON_ESCAPES = {ord(char): f"\\u{ord(char):04x}" for char in "&<>"}
"""The additional characters that Go's JSON encoder escapes."""
_UNENCODED_CHARACTERS = ("/", "!*'()", "$&+,;=")
"""The characters that percent-encoders leave unescaped: in a path, in JavaScript, and in a password in Go."""

# Matches `://` and the rest of a URL. JSON may escape the slashes. A URL ends at a space, at the end of a quoted
# string, or where the next URL begins.
_URL_TAIL = re.compile(r""":\\?/\\?/((?:[^\s":]+|"(?![\s,:}\]>])|:(?!\\?/\\?/))*)""")
_AUTHORITY = re.compile(r"[^/?#]*")
_HOST_AND_PORT = re.compile(r"(\[[^\]]*\]|[^:]*)(?P<port>:(\d{1,5}|\$\{?\w+\}?))?\\?")
"""Matches a host, which may be an IPv6 address in brackets, and an optional port: a number or a variable."""
_AT_SIGN = re.compile(r"@(?!sha\d+:)")
"""Matches an `@` that may end the `user:password` of a URL, but not the `@` before an image digest."""
_SSH_SCHEMES = ("ssh", "sftp", "scp")
_WEB_SCHEMES = ("http", "https", "ws", "wss")
_GO_DSN_ADDRESS = re.compile(r"@(?:tcp|unix)\(")

# Matches the value after a name: in double quotes, in single quotes, or bare. A bare value ends at `,`, `;` or `&` only
# if another `name=` follows, because passwords contain these characters too.
_VALUE = (
    r"""(?:\\?"(?![\s,}\]])(?P<double>(?:[^"\\\n]|\\[^"\n]|\\"(?![,}\]]))*)|'(?![\s,}\]])(?P<single>[^'\n]*+)"""
    r"""|(?P<bare>(?:[^\s"',;&]+|[,;&](?![\w .-]{1,40}=|\s|$))+))"""
)
# Each form is (keywords, pattern). The pattern runs only on a text that contains one of the keywords.
_CREDENTIAL_FORMS = (
    (
        # password=VALUE, "api_key": "VALUE" and the like
        ("pass", "pwd", "secret", "token", "key"),
        r"(?:pass(?:word2?|wd|phrase)?|pwd|secret|token|(?:api|access|account|secret|private)[_-]?key)"
        rf"""(?:=|\\?["']: ?(?=\\?["'])){_VALUE}""",
    ),
    # A key or signature in a URL's query
    (("?", "&"), rf"[?&](?:key|auth|jwt|sig|(?:x-[a-z]{{1,9}}-)?(?:signature|credential))={_VALUE}"),
    # Redis's password setting
    (("requirepass",), rf"requirepass {_VALUE}"),
    # HTTP authorization headers and bearer tokens
    (("authorization",), r"""authorization\\?["']?[:=][ "'\[\\]{0,5}(?:basic|bearer|token) ([\w.~+/=-]++)"""),
    (("bearer",), r"bearer (?![a-z]{1,14}\b)([\w.~+/=-]{8,}+)"),
    # jdbc:oracle:DRIVER:USER/PASSWORD@HOST
    (("jdbc:oracle",), r"jdbc:oracle:\w{1,9}:\w{1,128}+/([^\s@]{1,128}+)@"),
    # swarmlet's own tokens
    ((API_TOKEN_PREFIX, JOIN_TOKEN_PREFIX), rf"""((?:{API_TOKEN_PREFIX}|{JOIN_TOKEN_PREFIX})[^\s/"']{{16,}}+)"""),
    # JSON Web Tokens
    (("eyj",), r"(eyj(?<![\w-]eyj)[\w.-]{16,}+)"),
    # bcrypt and Apache password hashes
    (("$2", "$apr1"), r"(\$(?<!\$\$)\$*+(?:2[abxy]|apr1)\$[\w./$]++)"),
)
"""Pairs of keywords and a pattern for lower-case text. The pattern's last group is the credential.

Every match contains one of the keywords. Searching for those first is many times faster, and lets most of a task's log
skip most patterns.
"""
_FORM_PATTERNS = tuple((words, re.compile(pattern)) for words, pattern in _CREDENTIAL_FORMS)

# The name in `name: value` or `name=value`, and in `--name value`.
_SETTING_NAMES = (
    re.compile(r"""(?<![\w.-])([\w.-]++)(?:["']: *|: +|["']?(?:=| = ))"""),
    re.compile(r"""(?<![\w-])(--[\w-]++)["']?,? +"""),
)
# The value after such a name: in double quotes, in single quotes, a whole `${VARIABLE}`, or a bare word.
_SETTING_VALUE = re.compile(r""""[^"\n]*"|'[^'\n]*'|\$\{\w+\}(?![^\s"',}\]])|[^\s"',{}\[\]|>]+""")


class _Span(NamedTuple):
    """The position of a credential in a text."""

    start: int
    end: int
    placeholder: str = ""
    """The text that replaces the credential. Empty uses the redactor's default."""


class Redactor:
    """Replaces known values, and whatever has the form of a credential, with placeholders."""

    def __init__(
        self,
        secrets: Iterable[str] | Mapping[str, str] = (),
        *,
        placeholder: str = HIDDEN,
        reads_settings: bool = False,
        quoted_in_part: Iterable[str] = (),
        values_max: int | None = None,
    ) -> None:
        """Prepare the search for some values.

        Args:
            secrets: The known values, however short. A mapping gives each its own placeholder.
            placeholder: Replaces all other credentials.
            reads_settings: Also hide the value in `name: value` and `--name value` if the name sounds secret. This
                suits configuration files, but garbles sentences such as 'open db_password: no such file'.
            quoted_in_part: Texts of which any part may be quoted. Each word that shares a long run of characters
                with one of them is hidden.
            values_max: The most values, counting their lines and passwords, to search for. See `is_complete`.
        """
        self._placeholder = placeholder
        self._reads_settings = reads_settings

        # Collect the values to search for: each secret, its lines, and the passwords within it.
        placeholders_by_secret = secrets if isinstance(secrets, Mapping) else dict.fromkeys(secrets, "")
        values: dict[str, str] = {}  # maps each value to its placeholder ("label"); an empty one means the default
        self.is_complete = True
        """False if there are more values than `values_max`, so that the result may still contain some."""
        for value, label in _list_values(placeholders_by_secret):
            if value not in values and len(values) == values_max:
                self.is_complete = False
                break
            values.setdefault(value, label)

        # A "spelling" is one way in which a value can appear: verbatim, escaped, percent-encoded or in base64.
        self._placeholders_by_spelling = {value.replace("\n", ""): label for value, label in values.items()}
        for value, label in values.items():
            if "\n" in value and len(value) > WHOLE_FILE_CHARS_MAX:
                continue  # encoding a long file is slow, and its longer lines are in `values` anyway
            for spelling in _list_spellings(value):
                self._placeholders_by_spelling.setdefault(spelling, label)

        self._secret_fragments: set[str] = set()
        for text in quoted_in_part:
            for spelling in (text, *_list_base64_spellings(text)):
                self._secret_fragments.update(_list_fragments(spelling))

    def redact(self, text: str) -> str:
        """Return a text with its credentials replaced.

        A line keeps its terminal colours unless they hide a credential.
        """
        redacted = self._replace(text, self._find_credentials(text))
        plain = strip_terminal_escapes(text)
        if plain == text:
            return redacted

        # An escape sequence in the middle of a credential hides it from the search. So redact the text without escapes
        # too, and use that version of each line for which the results differ.
        plain_lines = self._replace(plain, self._find_credentials(plain)).split("\n")
        lines = []
        for line, plain_line in zip(redacted.split("\n"), plain_lines, strict=True):
            lines.append(line if strip_terminal_escapes(line) == plain_line else plain_line)
        return "\n".join(lines)

    def redact_start(self, text: str, chars_max: int, *, is_lower_case: bool = False) -> str:
        """Return the first `chars_max` characters of a text, without credentials and terminal escapes.

        A secret that the cut divides is still hidden.

        Args:
            is_lower_case: Whether the text has been converted to lower case, as DNS names are.
        """
        # Search beyond the cut, with room for escape sequences and for the longest secret that starts before it.
        longest_secret_chars = max(map(len, self._placeholders_by_spelling), default=0)
        chars_with_escapes = 4 * chars_max
        plain = strip_terminal_escapes(text[: chars_with_escapes + longest_secret_chars])
        spans = [span for span in self._find_credentials(plain, is_lower_case=is_lower_case) if span.start < chars_max]
        # Cut once more, because a placeholder may be longer than the credential that it replaces.
        return self._replace(plain[:chars_max], spans)[:chars_max]

    def _find_credentials(self, text: str, *, is_lower_case: bool = False) -> list[_Span]:
        """Return the credentials in a text. Known values come first, so that their placeholders win a tie."""
        spans_by_form = list(_find_by_form(text))
        if self._reads_settings:
            # In a configuration file, a value like `$PASSWORD` only refers to a credential, and stays visible.
            spans_by_form = [span for span in spans_by_form if not is_reference(text[span.start : span.end])]
            spans_by_form += _find_settings(text)
        spans = [*self._find_known_values(text, is_lower_case), *spans_by_form]
        if self._secret_fragments:
            spans += self._find_quoted_parts(text)
        return spans

    def _find_quoted_parts(self, text: str) -> Iterator[_Span]:
        """Yield the words that contain a fragment of one of the texts in `quoted_in_part`."""
        for word in re.finditer(r"\S+", text):
            if not self._secret_fragments.isdisjoint(_list_fragments(word[0])):
                yield _Span(*word.span())

    def _find_known_values(self, text: str, is_lower_case: bool) -> Iterator[_Span]:
        """Yield each occurrence of any spelling of a known secret."""
        if not self._placeholders_by_spelling:
            return
        # Line breaks are ignored, because `base64` wraps its output and the engine splits long lines.
        lines = text.split("\n")
        joined = "".join(lines)
        line_ends = list(accumulate(map(len, lines)))
        for spelling, label in self._placeholders_by_spelling.items():
            needle = spelling.lower() if is_lower_case else spelling
            start = joined.find(needle)
            while start >= 0:
                end = start + len(needle)
                # Shift the positions by the line breaks that were removed before them.
                yield _Span(start + bisect_right(line_ends, start), end + bisect_right(line_ends, end - 1), label)
                start = joined.find(needle, end)

    def _replace(self, text: str, spans: Iterable[_Span]) -> str:
        """Return the text with each span replaced by its placeholder. Overlapping spans are merged first."""
        merged: list[_Span] = []
        for span in sorted(spans, key=lambda span: (span.start, -span.end)):
            if not merged or span.start >= merged[-1].end:
                merged.append(span)
            elif span.end > merged[-1].end:
                merged[-1] = merged[-1]._replace(end=span.end)

        # A placeholder is repeated on each line that it covers, so that the number of lines stays the same.
        parts = []
        position = 0
        for span in merged:
            line_count = text.count("\n", span.start, span.end) + 1
            parts.append(text[position : span.start])
            parts.append("\n".join([span.placeholder or self._placeholder] * line_count))
            position = span.end
        parts.append(text[position:])
        return "".join(parts)


class LineBuffer:
    """Splits a stream of chunks into whole lines, so that a secret that spans two chunks is still redacted."""

    def __init__(self) -> None:
        self._unfinished = bytearray()

    def feed(self, chunk: bytes) -> list[str]:
        """Return the lines that a chunk completes, without their line breaks."""
        finished, line_break, rest = chunk.rpartition(b"\n")
        if not line_break:
            self._unfinished += rest
            return []
        text = (self._unfinished + finished).decode(errors="replace")
        self._unfinished = bytearray(rest)
        return text.split("\n")

    def finish(self) -> list[str]:
        """Return the last line, if the stream has ended without a line break."""
        return self.feed(b"\n") if self._unfinished else []


def redact(text: str) -> str:
    """Return a text without whatever has the form of a credential, for callers that know no values."""
    return Redactor().redact(text)


def has_credentials(text: str) -> bool:
    """Return whether a text, such as a URL, contains something that has the form of a credential."""
    return any(_find_by_form(text))


def list_credentials(text: str) -> list[str]:
    """Return the credentials within a text, such as a URL's password, to search for them in other texts."""
    credentials = []
    for span in _find_by_form(text):
        part = text[span.start : span.end]
        # The user name in a URL may be a token. But if it is an ordinary word like 'postgres', hiding that word
        # everywhere would garble messages.
        is_url_user = text.endswith("//", 0, span.start)
        is_plain_user = is_url_user and _ORDINARY_WORD.fullmatch(part)
        if not is_plain_user:
            credentials.append(part)
    return credentials


def is_reference(value: str) -> bool:
    """Return whether a setting's value only refers to a credential, like `$PASSWORD` or `/run/secrets/db`."""
    unquoted = value.strip("\"'")
    return bool(_NO_CREDENTIAL.fullmatch(unquoted) or _INTERPOLATION.fullmatch(unquoted))


def label_variables(variables: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return the placeholder `${NAME}` for each value that a redactor should hide, given names and values.

    A short value, a number or a plain word is left out unless its name sounds secret: `HOST=database` must not garble
    'database is full'. So is a bare host name or origin in a variable that is named like one.
    """
    labels = {}
    for name, value in variables:
        label = "${" + name[:NAME_CHARS_MAX].replace("\n", " ") + "}"
        if SOUNDS_SECRET.search(name):
            texts = [value.strip()]
        elif _SOUNDS_LIKE_HOST.search(name) and _HOSTS.fullmatch(value):
            texts = []
        else:
            texts = [line for line in _split_lines(value) if not _ORDINARY_WORD.fullmatch(line)]
        for text in texts:
            if len(text) >= SECRET_CHARS_MIN:
                labels[text] = label
    return labels


def _split_lines(value: str) -> list[str]:
    return [strip_terminal_escapes(line).strip() for line in value.splitlines()]


def _list_values(secrets: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the secrets with their placeholders, then their lines and the passwords within them."""
    for secret, label in secrets.items():
        if secret.strip():
            yield secret.strip(), label
    for secret, label in secrets.items():
        for line in _split_lines(secret):  # YAML indents a value that has several lines, and logs add prefixes
            if len(line) >= SECRET_CHARS_MIN:
                yield line, label
        for part in list_credentials(secret):
            if len(part) >= SECRET_CHARS_MIN:
                yield part, label


def _list_spellings(value: str) -> list[str]:
    """Return the escaped and encoded forms in which programs may print a value, without line breaks."""
    # `[1:-1]` removes the surrounding quotes.
    in_json = json.dumps(value)[1:-1]
    in_unicode_json = json.dumps(value, ensure_ascii=False)[1:-1]
    in_php_json = in_json.replace("/", "\\/")
    in_go_json = in_unicode_json.translate(_GO_JSON_ESCAPES)
    in_shell = re.sub(r'["$\\]', r"\\\g<0>", value)
    in_compose = value.replace("$", "$$")
    in_python = repr(value)[1:-1]
    in_own_errors = quote_for_message(value)[1:-1]
    escaped = [in_json, in_unicode_json, in_php_json, in_go_json, in_shell, in_compose, in_python, in_own_errors]

    all_spellings = (*_list_url_spellings(value), *escaped, *_list_base64_spellings(value))
    spellings = [spelling.replace("\n", "") for spelling in all_spellings]
    return [spelling for spelling in spellings if len(spelling) >= SECRET_CHARS_MIN]


def _list_url_spellings(value: str) -> list[str]:
    """Return a value as different libraries percent-encode it, and percent-decoded."""
    strict = quote(value.encode(errors="replace"), safe="")
    spellings = [strict, strict.replace("%20", "+"), unquote(value)]
    for characters in _UNENCODED_CHARACTERS:
        spelling = strict  # several times faster than encoding the value again
        for char in characters:
            spelling = spelling.replace(f"%{ord(char):02X}", char)
        spellings.append(spelling)
    return spellings


def _list_base64_spellings(value: str) -> list[str]:
    """Return a value in base64: by itself, and at each of the three alignments that it can have in a longer text."""
    raw = value.encode(errors="replace")
    spellings = [b64encode(raw).decode()]
    for offset_bytes in range(3):
        encoded = b64encode(bytes(offset_bytes) + raw).decode()
        # A base64 character holds 6 bits, so the first and last characters also depend on the neighbouring bytes. Keep
        # only the characters that depend on the value alone.
        first = (offset_bytes * 8 + 5) // 6  # rounded up
        end = (offset_bytes + len(raw)) * 8 // 6
        spellings.append(encoded[first:end])
    url_safe = [spelling.replace("+", "-").replace("/", "_") for spelling in spellings]
    return [spelling for spelling in (*spellings, *url_safe) if len(spelling) >= BASE64_CHARS_MIN]


def _list_fragments(text: str) -> Iterator[str]:
    """Yield every substring of `FRAGMENT_CHARS` characters."""
    for start in range(len(text) - FRAGMENT_CHARS + 1):
        yield text[start : start + FRAGMENT_CHARS]


def _find_by_form(text: str) -> Iterator[_Span]:
    """Yield whatever has the form of a credential."""
    spans = _find_by_patterns(text)
    if "@" in text:
        spans += _find_url_logins(text)
        spans += _find_go_dsn_passwords(text)
    for span in spans:
        if span.start < span.end and not _NO_CREDENTIAL.fullmatch(text, span.start, span.end):
            yield span


def _find_by_patterns(text: str) -> list[_Span]:
    """Return the credentials that match one of `_CREDENTIAL_FORMS`."""
    # The dotted capital I is the only letter whose lower case is longer, which would shift all later positions.
    lower_case = text.replace("\N{LATIN CAPITAL LETTER I WITH DOT ABOVE}", "i").lower()
    spans = []
    for words, pattern in _FORM_PATTERNS:
        if any(word in lower_case for word in words):
            # The last group that has matched is the credential itself, without the name before it.
            spans += [_Span(*match.span(match.lastindex or 0)) for match in pattern.finditer(lower_case)]
    return spans


def _find_url_logins(text: str) -> Iterator[_Span]:
    """Yield the secret parts of the `user:password@` in each URL."""
    for url in _URL_TAIL.finditer(text):
        if "@" not in url[1]:
            continue
        preceding_text = text[max(url.start() - CONTEXT_CHARS_MAX, 0) : url.start()].lower()
        for start, end in _locate_login(preceding_text, url[1]):
            yield _Span(url.start(1) + start, url.start(1) + end)


def _locate_login(scheme: str, tail: str) -> Iterator[tuple[int, int]]:
    """Yield the start and end in `tail` of each secret part of a URL's `user:password@`.

    People often do not encode the `/`, `?` and `@` in a password, so the login may end at more than one `@`. The
    password is hidden under both readings.

    Args:
        scheme: The text before `://`, which ends with the URL's scheme.
        tail: The text after `://`.
    """
    at_signs = [match.start() for match in _AT_SIGN.finditer(tail)]
    if not at_signs:
        return

    is_web = scheme.endswith(_WEB_SCHEMES)
    authority = _AUTHORITY.match(tail)
    assert authority is not None, "the pattern matches empty text"
    # `login_ends` collects each `@` at which the login may end. By the standard, that is the last one before the path.
    at_signs_before_path = [position for position in at_signs if position < authority.end()]
    login_ends = [at_signs_before_path[-1]] if at_signs_before_path else []
    if not at_signs_before_path and (address := _HOST_AND_PORT.fullmatch(authority[0])):
        # The URL begins with a valid host, so its `@` is usually just part of the path or query. The exception is a
        # URL like `db://a:12/b@c`, which is no web URL and where '12/b' is probably a password.
        is_at_sign_in_query = "=" in tail[: at_signs[0]]
        may_port_be_password = address["port"] and not is_web and not is_at_sign_in_query
        if not may_port_be_password:
            return

    first_login_end = login_ends[0] if login_ends else at_signs[0]
    user, colon, _ = tail[:first_login_end].partition(":")
    if colon:
        # A password with unencoded characters may reach up to the last `@` of the whole URL.
        login_ends.append(at_signs[-1])
    for end in login_ends:
        password_start = len(user) + len(":")
        has_password = end > password_start
        if has_password:
            yield password_start, end
        if scheme.endswith(_SSH_SCHEMES):
            continue  # SSH never takes a credential as the user
        # The user name is secret too if there is no password, or in a web URL: many web services take a token as the
        # user name, with a fixed word as the password.
        if is_web or not has_password:
            yield 0, len(user)


def _find_go_dsn_passwords(text: str) -> Iterator[_Span]:
    """Yield the passwords in `user:password@tcp(host)/database`, the form of Go's MySQL driver."""
    previous_end = 0
    for address in _GO_DSN_ADDRESS.finditer(text):
        preceding_text = text[max(previous_end, address.start() - CONTEXT_CHARS_MAX) : address.start()]
        login = re.split(r'[\s"]|://', preceding_text)[-1]
        password = login.partition(":")[2]
        yield _Span(address.start() - len(password), address.start())
        previous_end = address.end()


def _find_settings(text: str) -> Iterator[_Span]:
    """Yield the value after each name that suggests a credential, as in `db_password: x`.

    This includes names within the value of another setting, as in `options: db_password=x`.
    """
    for pattern in _SETTING_NAMES:
        previous_value_end = 0
        for name in pattern.finditer(text):
            is_already_hidden = name.start() < previous_value_end
            # Check the name before matching its value. Matching every value takes quadratic time for 'a=a=a=…'.
            if is_already_hidden or not SOUNDS_SECRET.search(name[1]):
                continue
            value = _SETTING_VALUE.match(text, name.end())
            if value and not is_reference(value[0]):
                yield _Span(*value.span())
                previous_value_end = value.end()
