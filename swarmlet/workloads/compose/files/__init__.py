"""One tree from many files: those given, those they include, and those their services extend."""
