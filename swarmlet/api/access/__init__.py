"""Who may use the API: `callers` says how a request came, `gate` whose it is, `rights` whether it is allowed."""
