"""One module or package per top-level command, named after it. Each exposes a Typer `app`."""
