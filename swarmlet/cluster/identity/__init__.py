"""Node identity: cluster bootstrap, joining, certificate renewal and trust distribution."""
