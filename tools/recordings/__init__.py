"""Records of what each version stores, sends and documents, against which `tests/compatibility` checks later code."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
RECORDINGS = ROOT / "tests/compatibility"
