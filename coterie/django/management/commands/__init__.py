"""The management commands of `coterie.django`."""
