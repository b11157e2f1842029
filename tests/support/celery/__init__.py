"""Celery applications, and a cluster with their workers."""
