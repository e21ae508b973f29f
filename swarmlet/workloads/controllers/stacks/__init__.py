"""Users' wishes about stacks and services as transactions, and what would become of them."""
