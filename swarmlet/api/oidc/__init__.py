"""People log in by OpenID Connect: what a provider says of itself, its keys, its ID tokens, the device flow."""
