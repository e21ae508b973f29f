"""OpenID Connect login: provider discovery, signing keys, ID token validation and the device flow."""
