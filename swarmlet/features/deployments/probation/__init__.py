"""Judge a healthy deployment by what it does for a day, and undo an update that does harm.

Every node passes the outcomes of its requests to the leader (`reporting`), which keeps them by shape (`requests`).
`verdicts` finds regressions, `excuses` rules out other causes, `response` chooses the way back, and `duty` runs them.
"""
