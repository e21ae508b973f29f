"""OpenID Connect login: provider discovery, signing keys, ID token validation, UserInfo and the device flow."""
