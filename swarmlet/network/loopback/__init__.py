"""Names and virtual addresses for plain processes, without root. Decision record 0164."""
