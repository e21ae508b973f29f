"""The backup records of volumes, and the problems and losses that follow from them. Pure."""
