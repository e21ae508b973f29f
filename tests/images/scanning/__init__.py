"""Tests of vulnerability scanning."""
