"""The actors that the cluster runs: their states, mailboxes, replies and outbox."""
