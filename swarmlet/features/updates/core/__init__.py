"""The decisions about updates, without I/O or a clock."""
