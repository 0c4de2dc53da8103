"""Support for the commands that talk to individual nodes, such as `status`, `doctor` and `step-down`."""
