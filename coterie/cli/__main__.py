"""`python -m coterie.cli` is the command `coterie`."""

from coterie.cli import main

main()
