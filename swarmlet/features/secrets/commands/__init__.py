"""The commands of the secrets feature."""
