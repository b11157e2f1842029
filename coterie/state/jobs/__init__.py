"""Jobs in the shared state: their commands, rules, schedules and reports."""
