"""Jobs and tasks as the application defines, enqueues and follows them."""
