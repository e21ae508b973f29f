"""Plan a deploy: from a request's Compose files to the one transaction that activates, holds or ends its deployment.

`planning.Planner` runs these steps for deploys, dry runs, rehearsals, updates and templates:

1. `requests` parses the files, once (`compose_files`, `parser_process`, `edits`).
2. With the images pinned, `selection` selects the changes without I/O: it encrypts the specs, stores mounted files
   (`bundles`), and runs admission. The result has a preview of the state with the new services.
3. `facts` gathers all that the decision needs: `findings` that take keys or the files, and measurements on nodes
   (snapshot sizes, `conversions`, `replaced_files`).
4. `core.decide`, which is pure, returns the frozen `Plan`: its risks, and the stage in which its deployment begins.
5. `gate` rules whether that deployment is activated or waits. It also approves and cancels deployments.
6. `transactions` builds the transaction. `inputs` stores the request of a deployment that waits.
7. `completion` imports certificates and retries parked tasks, after the commit.

Steps 2 to 6 run again whenever the state has changed in the meantime, so they must be safe to repeat.
`replies` describes a plan to the client, and `dry_run` simulates any transaction. Each other module finds one kind of
risk, refusal or warning.
"""
