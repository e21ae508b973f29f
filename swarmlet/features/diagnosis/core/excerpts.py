"""Shortens a long log line to the parts that say what happened, wherever in the line they are.

A line is cut into sentences and fields, which are kept or dropped whole. Stack frames, ids and repetitions go first.
Nodes use this module for every snapshot, so it does not import the rules or their phrases.
"""

import re
import textwrap

GAP = " … "
LINE_CHARS_MAX = 16_384
"""Callers cut a line to this length first, which bounds the work."""
PART_CHARS_MAX = 200
PROSE_WORDS_MIN = 4
PROBLEM_WORDING = re.compile(
    r"(?i)\b(can'?t|cannot|couldn'?t|not|no|never|unable|invalid|illegal|bad|wrong|denied|too|out of|fail\w*"
    r"|refus\w+|reject\w*|declined|timed out|missing|expired|exceed\w*|exhausted|unavailable|locked|corrupt\w*"
    r"|unknown|unexpected|unsupported|mismatch\w*|violat\w+|forbidden|unauthori[sz]ed|disabled|read.only"
    r"|is (full|empty))\b(?![-_=]|\":)"
)
"""Matches words with which programs describe a problem. Ordinary output has them too, so they only order text."""
_BOUNDARY = re.compile(r'(?<=[.;!?] )|(?<=\\n)|(?<=,)(?= ?"[\w.@-]{1,40}":)|(?<= )(?=[\w.]{1,40}=)')
"""Matches between two sentences, two escaped lines, two JSON fields, or two `key=value` fields."""
_CLAUSE_BOUNDARY = re.compile(r"(?<=[,:] )")
_MESSAGE_FIELD = re.compile(r'(?i)\b(msg|message|err|error|exception|reason|cause|detail)"?(=|: ?")')
_ERROR_NAME = re.compile(r"(?i)(error|exception|fatal|panic|caused by)\b")
_RATING_FIELD = re.compile(r'(?i)\b(level|severity|status(_?code)?)"?[=:]')
"""Matches the fields by which a line is rated later, so they must survive."""
_STACK_FRAME = re.compile(r"(\s|\\t)*(at |File |#\d+ )")
_WORD = re.compile(r"(?<![\w./-])[A-Za-z][a-z']+(?= )")
_NUMBER = re.compile(r"\d+")


def shorten(text: str, chars_max: int) -> str:
    """Return the most informative parts of a text in their order, in at most `chars_max` characters."""
    if len(text) <= chars_max:
        return text
    parts = _split_into_parts(text, min(PART_CHARS_MAX, chars_max - 2 * len(GAP)))
    values = _rate_parts(parts)

    chosen: set[int] = set()
    room = chars_max - len(GAP)
    for index in sorted(range(len(parts)), key=lambda index: -values[index]):
        is_beside_chosen = index - 1 in chosen or index + 1 in chosen
        cost = len(parts[index]) + (0 if is_beside_chosen else len(GAP))
        if values[index] and cost <= room:
            chosen.add(index)
            room -= cost

    excerpt = ""
    for index, part in enumerate(parts):
        if index in chosen:
            excerpt += part
        elif not excerpt.endswith(GAP):
            excerpt = excerpt.rstrip() + GAP
    return excerpt.strip()


def _split_into_parts(text: str, chars_max: int) -> list[str]:
    """Split a text into sentences and fields. Split those that exceed `chars_max` into clauses, and then anywhere."""
    parts = []
    for sentence in _BOUNDARY.split(text):
        clauses = [sentence] if len(sentence) <= chars_max else _CLAUSE_BOUNDARY.split(sentence)
        for clause in clauses:
            parts += textwrap.wrap(
                clause, chars_max, expand_tabs=False, replace_whitespace=False, drop_whitespace=False
            )
    return parts


def _rate_parts(parts: list[str]) -> list[int]:
    """Rate how likely each part is to say what happened. A part with the value 0 would only distract."""
    values = []
    seen_shapes = set()
    for part in parts:
        shape = _NUMBER.sub("#", part)
        is_repetition = shape in seen_shapes
        seen_shapes.add(shape)
        if is_repetition or _STACK_FRAME.match(part):
            values.append(0)
            continue
        value = 4 * bool(_MESSAGE_FIELD.search(part)) + 4 * bool(PROBLEM_WORDING.search(part))
        value += 3 * bool(_ERROR_NAME.search(part)) + 3 * bool(_RATING_FIELD.search(part))
        value += 2 * (len(set(_WORD.findall(part))) >= PROSE_WORDS_MIN)
        value += not _NUMBER.search(part)  # unlike ids, addresses and measurements
        values.append(value)
    # A line begins with its context, and a chain of wrapped errors ends with the innermost one.
    values[0] += 1
    values[-1] += 1
    return values
