"""The caller's side: addresses, and the mailer that sends their messages."""
