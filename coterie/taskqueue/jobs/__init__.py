"""Jobs: `job` has the definition, and `runs` gets the runs from the cluster."""
