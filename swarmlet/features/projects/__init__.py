"""The Compose project on the user's machine: its files, its relative paths and the short names of its services."""
