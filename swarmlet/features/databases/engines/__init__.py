"""One module or package for each database engine."""
