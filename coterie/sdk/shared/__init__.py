"""This process's ends of what the cluster shares: copies of maps, and locks."""
