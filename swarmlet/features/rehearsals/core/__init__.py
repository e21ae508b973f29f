"""The pure comparison of what was measured under two releases."""
