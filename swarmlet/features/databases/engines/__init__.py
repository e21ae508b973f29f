"""One module or package for each database engine. Each defines an `ENGINE`, which `table.py` lists."""
