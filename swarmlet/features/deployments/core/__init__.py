"""The decisions about deployments, without I/O or a clock."""
