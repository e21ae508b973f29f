"""Tests on virtual machines (`scripts/test --vm`)."""
