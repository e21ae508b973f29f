"""The conversion of an untrusted template into a Compose project. Time and randomness are arguments."""
