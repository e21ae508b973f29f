"""Root cause analysis for failing applications. Pure: it takes facts and returns findings.

1. `facts` is the complete input. A bundle contains exactly these, so every diagnosis can be repeated from its bundle.
2. `cases` determines each task's symptom, and the run that shows it.
3. `requests` and `traffic` decide whether requests fail or succeed, and `ranking` orders messages by how they coincide
   with the failures. `phrases` recognizes known error messages, and `output` any others. `calls` determines which
   services a task calls.
4. Each of the `rules` proposes a hypothesis with a score, if a measurement supports it. The best one explains the task.
5. `findings` follows failed calls, and `sources` the evidence, to the service where the problem originates. `timeline`
   and `circumstances` describe it.
"""
