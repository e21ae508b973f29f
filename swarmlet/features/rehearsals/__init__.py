"""The measurements of a rehearsal: the data, the locks and the responses of a clone, and their comparison."""
