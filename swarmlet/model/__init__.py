"""Data model for user specs and cluster state. Pure values: no clock, no I/O, no imports from other packages."""
