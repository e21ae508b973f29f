"""The cluster's CA, node certificates and keys, join tokens, and encryption of secrets at rest."""
