"""Why an application fails. Pure: facts in, findings out. Decision record 0188.

1. `facts` is all that a diagnosis knows. A bundle is exactly that, so every diagnosis can be repeated from its bundle.
2. `cases` decides what is wrong with each task (its symptom), and which of its runs shows it.
3. `phrases` recognises what programs print; `calls` finds out whom a task calls.
4. Each of the `rules` offers a hypothesis with a score. The best one explains the task.
5. `findings` follows failed calls to the service where the trouble begins, and adds the `circumstances`.
"""
