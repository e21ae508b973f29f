"""The full tier, which takes hours: `scripts/test --full` resumes it, and `scripts/test --slice` runs a day's share.

Both deal in *units*. A unit is the tests of one module in one suite, since they may depend on their order. A module
that is marked `parts(n)` has `n` units.

- `suites`: the tier's steps, with their tests and commands.
- `plugin`: the part inside pytest, which lists units, runs some, and reports each one's outcome as it ends.
- `record`: the results so far, the code that they ran on, and the choice of the units to run next.
- `durations`: the committed table of durations, and the estimate for an unmeasured unit.
- `slices`: the division of the units into slices that fit a time limit.
- `summary`: the text that ends a run.
- `runner`: starts pytest, and records its results.

pytest's `--last-failed` and `--stepwise` cannot do this. They resume in the middle of a module, and do not know
on which code or which Python a test has passed.
"""
