"""The measurement of a volume's files and SQLite databases, as blocking functions on a directory.

The content is hostile and changing, so a node runs this package only as a program in the volume helper's jail.
The exception is `layers`, which reads images in a process with limits.
"""
