"""Hostile clients, and the clusters that must withstand them."""
