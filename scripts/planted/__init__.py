"""Applications with planted faults, and without: what `scripts/bench diagnose` measures the diagnosis against."""
