"""Tasks and jobs, in the application's process."""
