"""The components of an agent: each wires one capability to the configuration and to the components before it."""
