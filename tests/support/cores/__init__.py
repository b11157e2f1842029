"""Drive the parts of a node without starting one."""
