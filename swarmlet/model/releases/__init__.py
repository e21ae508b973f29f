"""Compatibility between releases: format versions, feature levels and tolerant decoding."""
