"""Gathers the facts of a diagnosis: what this peer knows (`known`), then what the nodes answer (`asking`)."""
