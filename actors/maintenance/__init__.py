"""Check, back up, restore and recover the data directories of stopped nodes."""
