"""What tasks reach beside services by their names: ports of nodes, fixed addresses, name servers of their own."""
