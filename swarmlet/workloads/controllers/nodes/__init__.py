"""Which nodes there are, which of them are gone, which tasks have to leave them, and what people may do with them."""
