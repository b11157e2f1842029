"""Takes tasks as plain messages. `coterie.queues` is the public interface."""
