"""The cluster's certificate authority and what it gives to nodes. Pure: time is an argument."""
