"""From decisions to transactions: what all rooms write their changes with, and how a wish is refused."""
