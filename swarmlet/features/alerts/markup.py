"""Keeps a notification's text from becoming a chat service's markup.

Alerts quote status messages and paths from commits. Such text must not notify people, disguise a link or lose its
punctuation. A zero-width space ends a mention or a link on every service, and is not shown.

Sources: https://api.slack.com/reference/surfaces/formatting#escaping, https://spec.commonmark.org/#backslash-escapes
and https://discord.com/developers/docs/reference#message-formatting.
"""

import re

BREAK = "\N{ZERO WIDTH SPACE}"
PLAIN_TEXT_SCHEMES = frozenset(
    {"gotify", "gotifys", "mailto", "mailtos", "ntfy", "ntfys", "opsgenie", "pagerduty", "pbul", "pover", "twilio"}
)
"""The apprise services that have no mentions, and show text as it is. Any other counts as a chat service."""
MARKDOWN_SCHEMES = frozenset({"discord", "mmost", "mmosts", "zulip"})
"""The services that read every message as Markdown, although apprise sends it as plain text."""

_GROUP_MENTION = re.compile(r"@(?=everyone|here|channel|all|room)")
# The `@` within an address or an image's digest stays, so that a command can be copied.
_MENTION = re.compile(rf"(?<![A-Za-z0-9])@|{_GROUP_MENTION.pattern}")
_LINK_LABEL_END = re.compile(r"\](?=[(\[:])")
_TAG_START = re.compile(r"<(?=\S)")
_MARKDOWN_PUNCTUATION = re.compile(r"[\\`*_~|]|^[#>]", re.MULTILINE)


def escape_for_webhook(text: str) -> str:
    """Return text for a field that an unknown chat service displays. Slack and Mattermost show `&lt;` as `<`."""
    return _TAG_START.sub("&lt;", _break_mentions_and_links(text))


def escape_for_service(title: str, body: str, scheme: str, text_format: str) -> tuple[str, str]:
    """Return a title and a body for the apprise service with this URL scheme and `format` parameter."""
    if scheme in PLAIN_TEXT_SCHEMES:
        return title, _GROUP_MENTION.sub(f"@{BREAK}", body)  # it may be relayed to a chat
    title, body = (_TAG_START.sub(f"<{BREAK}", _break_mentions_and_links(text)) for text in (title, body))
    if scheme not in MARKDOWN_SCHEMES or text_format == "markdown":  # apprise escapes the Markdown that it knows of
        return title, body
    is_title_plain = scheme == "zulip"  # it becomes the topic
    return title if is_title_plain else _escape_markdown(title), _escape_markdown(body)


def _escape_markdown(text: str) -> str:
    return _MARKDOWN_PUNCTUATION.sub(r"\\\g<0>", text)


def _break_mentions_and_links(text: str) -> str:
    return _LINK_LABEL_END.sub(f"]{BREAK}", _MENTION.sub(f"@{BREAK}", text))
