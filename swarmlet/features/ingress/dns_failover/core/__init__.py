"""The decisions about address records, without I/O or a clock."""
