"""The node controller: membership, node failure, eligibility, eviction and operator commands."""
