"""Why git has failed, in words of our own.

git repeats a server's error page, and the address to which it redirects. A user chooses the server, and could read
pages that only nodes can reach. So nothing of git's output is passed on but a status code.
"""

import re

from swarmlet.errors import Remedy
from swarmlet.features.git.core.credentials import UNLISTED_MARK
from swarmlet.features.git.core.remotes import GitFailed

_STATUS = re.compile(r"The requested URL returned error: (\d{3})\b")
_NEEDS_TOKEN = "could not read (Username|Password)|Authentication failed"
_NEEDS_KEY = r"Permission denied \("
_NOT_FOUND = "repository '.*' not found|does not appear to be a git repository|(?i:repository not found)"
_NEEDS_CA = "(certificate|server) verification failed|certificate problem|SSL certificate .*verify result"
"""How curl reports an unknown issuer, with GnuTLS and with OpenSSL."""
_CAUSES = {
    _NEEDS_TOKEN: "the server asks for a login",
    _NEEDS_KEY: "the server has refused the key: add the deploy key from 'swarmlet git status {stack}'",
    "certificate subject name": "the server's certificate is for another name: check the URL",
    "certificate (has expired|is not yet valid)": "the server's certificate is not valid at this time: renew it",
    _NEEDS_CA: "the server's certificate is from a CA that is not trusted",
    "Host key verification failed": "the server's SSH key has changed: if that is expected, unfollow and follow it",
    r"returned error: 30\d": (
        "the server redirects, and a token follows no redirect: use the repository's current URL, which ends in .git"
    ),
    _NOT_FOUND: "the server has no such repository: check the URL",
    "couldn't find remote ref": "the branch no longer exists",
    "not our ref|unadvertised object|did not contain": "the server does not have the commit: push it",
    "Connection refused": "the server refuses connections",
    "[Tt]imed out|No route to host|Network is unreachable": "the server does not respond",
    "gnutls_handshake|SSL routines|SSL_connect|TLS connect": "the TLS handshake has failed",
    "is this a git repository|invalid server response|protocol error": "the server does not speak Git: check the URL",
    "Could not read from remote repository": "the server has ended the session: check the URL and the deploy key",
}
"""By a pattern that matches git's output. The first match wins."""
_REMEDIES = {
    _NEEDS_TOKEN: Remedy("give a token that may read the repository", "token"),
    _NEEDS_CA: Remedy("for a private CA, give its certificate", "options.ca"),
}
_DENIAL = re.compile(f"{UNLISTED_MARK}|{_NEEDS_TOKEN}|{_NEEDS_KEY}|{_NOT_FOUND}|returned error: 40[134]")


def describe_git_failure(errors: str, stack: str) -> GitFailed:
    """Return the error for a failed git command that has contacted a server, given its standard error."""
    for pattern, cause in _CAUSES.items():
        if re.search(pattern, errors):
            return GitFailed(cause.format(stack=stack), _REMEDIES.get(pattern))
    if status := _STATUS.search(errors):
        return GitFailed(f"the server responds with status {status[1]}")
    return GitFailed("git has failed: try the URL with 'git clone --recurse-submodules' to see why")


def is_access_denied(errors: str) -> bool:
    """Return whether git's standard error shows that it lacks the credentials for a repository."""
    return _DENIAL.search(errors) is not None
