"""Start, drive and observe real nodes, services and commands."""
