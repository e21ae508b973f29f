"""Container images: signature verification."""
