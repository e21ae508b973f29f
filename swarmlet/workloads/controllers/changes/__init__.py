"""Shared controller helpers: transaction packing, garbage collection and clock-skew repair."""
