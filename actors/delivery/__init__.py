"""Delivers records, commands and reads to the handler, and writes dead letters."""
