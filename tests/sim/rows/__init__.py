"""The `rows` world, which compares rows and their followers with plain dictionaries."""
