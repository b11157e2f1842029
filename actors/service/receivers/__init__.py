"""The receivers of records: topic functions, actors, and their turns."""
