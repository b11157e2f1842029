"""All that receives records in a process: topic functions, actors, and their turns."""
