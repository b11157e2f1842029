"""The archive: a copy of the cluster's history in a bucket or a directory."""
