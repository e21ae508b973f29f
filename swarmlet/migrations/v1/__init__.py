"""The migration from version 1, which commit 9d809476 has stored."""

COMMIT = "9d809476"
