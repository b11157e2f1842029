"""The data directory, LMDB environments, and detection of slow and full disks."""
