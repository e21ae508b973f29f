"""The pure part of an adoption: what Docker reports, and the plan that follows from it."""
