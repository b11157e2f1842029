"""The test helpers, which run actors without a cluster."""
